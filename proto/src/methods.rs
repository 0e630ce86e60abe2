//! Every method of etcd's API: one row with the facts that a member, a gateway and policies need.
//!
//! A test compares the table with the descriptors. A method that a new release of etcd adds fails that test until it
//! has a row. A gateway forwards methods without a row too, and treats them as [`OTHER`], the most delicate kind.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::suggest;

/// Decides whether a failed call may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Changes nothing. May go to another endpoint as long as no response has begun.
    Read,
    /// May change something. Never sent twice, and never ends in DEADLINE_EXCEEDED or CANCELLED, because clients would
    /// send it again.
    Mutation,
    /// Lives as long as its client. Ends in a way that makes clients resume it.
    Stream,
}

/// How many messages go each way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One request, one response.
    Unary,
    /// One request, many responses.
    Responses,
    /// Many requests, many responses.
    Duplex,
}

/// Which members can respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Any member of the cluster.
    Cluster,
    /// The response is about one member, so all responses of a call must come from the same one.
    Member,
}

/// The kind of load that a method puts on the upstream. Reads and writes wait for different resources, so each kind has
/// a concurrency limit of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Work {
    Read,
    Write,
    /// Lives as long as its client. Only its creation is work.
    Stream,
    /// Serves the operator or the cluster itself.
    Control,
}

/// The treatment of a call when the upstream is overloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The call may wait or be refused.
    Ordinary,
    /// The call is never shed or queued. Refusing or delaying it would break what it keeps alive, or take the
    /// operator's tools away. No rule applies, only a loose limit per client.
    Reserved,
}

/// The permissions that a member requires while auth is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredRights {
    /// No user: logins have none yet, and health checks come from machines.
    Nothing,
    /// Any user. The handler may require more after it has read the request.
    User,
    /// The role root.
    Admin,
    /// Permissions for the keys in the request. Apply checks entries of the log, the handler checks everything else.
    Keys,
    /// Apply decides, because the entry names the user or role that the request is about.
    Apply,
    /// Our members do not serve the method.
    Unserved,
}

/// The facts about one method.
#[derive(Debug, PartialEq, Eq)]
pub struct Method {
    /// The method's name in policy files and metrics.
    pub rpc: Rpc,
    /// `/service/Method`.
    pub path: &'static str,
    /// See [`Effect`].
    pub effect: Effect,
    /// See [`Shape`].
    pub shape: Shape,
    /// See [`Scope`].
    pub scope: Scope,
    /// See [`Work`].
    pub work: Work,
    /// See [`Priority`].
    pub priority: Priority,
    /// See [`RequiredRights`].
    pub rights: RequiredRights,
}

macro_rules! methods {
    ($($rpc:ident $path:literal $effect:ident $shape:ident $scope:ident $work:ident $priority:ident $rights:ident,)*) => {
        /// A method of the API. Policy files use these names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Rpc {
            $($rpc,)*
            /// Every method without a row.
            Other,
        }

        impl Rpc {
            /// Every method, [`Rpc::Other`] last.
            pub const ALL: &[Rpc] = &[$(Rpc::$rpc,)* Rpc::Other];

            /// The name in policy files and metrics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Rpc::$rpc => stringify!($rpc),)*
                    Rpc::Other => "Other",
                }
            }
        }

        /// The table, in the order of the `.proto` files.
        pub static METHODS: &[Method] = &[$(Method {
            rpc: Rpc::$rpc,
            path: $path,
            effect: Effect::$effect,
            shape: Shape::$shape,
            scope: Scope::$scope,
            work: Work::$work,
            priority: Priority::$priority,
            rights: RequiredRights::$rights,
        },)*];
    };
}

methods! {
    Range                "/etcdserverpb.KV/Range"                  Read     Unary     Cluster Read    Ordinary Keys,
    RangeStream          "/etcdserverpb.KV/RangeStream"            Read     Responses Cluster Read    Ordinary Keys,
    Put                  "/etcdserverpb.KV/Put"                    Mutation Unary     Cluster Write   Ordinary Keys,
    DeleteRange          "/etcdserverpb.KV/DeleteRange"            Mutation Unary     Cluster Write   Ordinary Keys,
    Txn                  "/etcdserverpb.KV/Txn"                    Mutation Unary     Cluster Write   Ordinary Keys,
    Compact              "/etcdserverpb.KV/Compact"                Mutation Unary     Cluster Control Reserved Admin,
    Watch                "/etcdserverpb.Watch/Watch"               Stream   Duplex    Cluster Stream  Ordinary Keys,
    LeaseGrant           "/etcdserverpb.Lease/LeaseGrant"          Mutation Unary     Cluster Write   Ordinary User,
    LeaseRevoke          "/etcdserverpb.Lease/LeaseRevoke"         Mutation Unary     Cluster Write   Reserved User,
    LeaseKeepAlive       "/etcdserverpb.Lease/LeaseKeepAlive"      Stream   Duplex    Cluster Stream  Reserved Keys,
    LeaseTimeToLive      "/etcdserverpb.Lease/LeaseTimeToLive"     Read     Unary     Cluster Read    Reserved User,
    LeaseLeases          "/etcdserverpb.Lease/LeaseLeases"         Read     Unary     Cluster Read    Ordinary User,
    MemberAdd            "/etcdserverpb.Cluster/MemberAdd"         Mutation Unary     Cluster Control Ordinary Admin,
    MemberRemove         "/etcdserverpb.Cluster/MemberRemove"      Mutation Unary     Cluster Control Ordinary Admin,
    MemberUpdate         "/etcdserverpb.Cluster/MemberUpdate"      Mutation Unary     Cluster Control Ordinary Admin,
    MemberList           "/etcdserverpb.Cluster/MemberList"        Read     Unary     Cluster Control Reserved User,
    MemberPromote        "/etcdserverpb.Cluster/MemberPromote"     Mutation Unary     Cluster Control Ordinary Admin,
    Alarm                "/etcdserverpb.Maintenance/Alarm"         Mutation Unary     Cluster Control Reserved User,
    Status               "/etcdserverpb.Maintenance/Status"        Read     Unary     Member  Control Reserved User,
    Defragment           "/etcdserverpb.Maintenance/Defragment"    Mutation Unary     Member  Control Reserved Admin,
    Hash                 "/etcdserverpb.Maintenance/Hash"          Read     Unary     Member  Control Ordinary Admin,
    HashKV               "/etcdserverpb.Maintenance/HashKV"        Read     Unary     Member  Control Ordinary Admin,
    Snapshot             "/etcdserverpb.Maintenance/Snapshot"      Read     Responses Cluster Control Reserved Admin,
    MoveLeader           "/etcdserverpb.Maintenance/MoveLeader"    Mutation Unary     Member  Control Ordinary Admin,
    Downgrade            "/etcdserverpb.Maintenance/Downgrade"     Mutation Unary     Cluster Control Ordinary Admin,
    AuthEnable           "/etcdserverpb.Auth/AuthEnable"           Mutation Unary     Cluster Control Ordinary Apply,
    AuthDisable          "/etcdserverpb.Auth/AuthDisable"          Mutation Unary     Cluster Control Ordinary Apply,
    AuthStatus           "/etcdserverpb.Auth/AuthStatus"           Read     Unary     Cluster Control Ordinary Apply,
    Authenticate         "/etcdserverpb.Auth/Authenticate"         Mutation Unary     Cluster Control Reserved Nothing,
    UserAdd              "/etcdserverpb.Auth/UserAdd"              Mutation Unary     Cluster Control Ordinary Apply,
    UserGet              "/etcdserverpb.Auth/UserGet"              Read     Unary     Cluster Control Ordinary Apply,
    UserList             "/etcdserverpb.Auth/UserList"             Read     Unary     Cluster Control Ordinary Apply,
    UserDelete           "/etcdserverpb.Auth/UserDelete"           Mutation Unary     Cluster Control Ordinary Apply,
    UserChangePassword   "/etcdserverpb.Auth/UserChangePassword"   Mutation Unary     Cluster Control Ordinary Apply,
    UserGrantRole        "/etcdserverpb.Auth/UserGrantRole"        Mutation Unary     Cluster Control Ordinary Apply,
    UserRevokeRole       "/etcdserverpb.Auth/UserRevokeRole"       Mutation Unary     Cluster Control Ordinary Apply,
    RoleAdd              "/etcdserverpb.Auth/RoleAdd"              Mutation Unary     Cluster Control Ordinary Apply,
    RoleGet              "/etcdserverpb.Auth/RoleGet"              Read     Unary     Cluster Control Ordinary Apply,
    RoleList             "/etcdserverpb.Auth/RoleList"             Read     Unary     Cluster Control Ordinary Apply,
    RoleDelete           "/etcdserverpb.Auth/RoleDelete"           Mutation Unary     Cluster Control Ordinary Apply,
    RoleGrantPermission  "/etcdserverpb.Auth/RoleGrantPermission"  Mutation Unary     Cluster Control Ordinary Apply,
    RoleRevokePermission "/etcdserverpb.Auth/RoleRevokePermission" Mutation Unary     Cluster Control Ordinary Apply,
    Lock                 "/v3lockpb.Lock/Lock"                     Mutation Unary     Cluster Write   Ordinary Keys,
    Unlock               "/v3lockpb.Lock/Unlock"                   Mutation Unary     Cluster Write   Ordinary Keys,
    Campaign             "/v3electionpb.Election/Campaign"         Mutation Unary     Cluster Write   Ordinary Keys,
    Proclaim             "/v3electionpb.Election/Proclaim"         Mutation Unary     Cluster Write   Ordinary Keys,
    Leader               "/v3electionpb.Election/Leader"           Read     Unary     Cluster Read    Ordinary Keys,
    Observe              "/v3electionpb.Election/Observe"          Read     Responses Cluster Stream  Ordinary Keys,
    Resign               "/v3electionpb.Election/Resign"           Mutation Unary     Cluster Write   Ordinary Keys,
    HealthCheck          "/grpc.health.v1.Health/Check"            Read     Unary     Cluster Control Reserved Nothing,
    HealthWatch          "/grpc.health.v1.Health/Watch"            Read     Responses Cluster Stream  Reserved Nothing,
    HealthList           "/grpc.health.v1.Health/List"             Read     Unary     Cluster Control Reserved Unserved,
}

/// A method without a row. It is handled like the method that can do the most harm.
pub static OTHER: Method = Method {
    rpc: Rpc::Other,
    path: "/other",
    effect: Effect::Mutation,
    shape: Shape::Duplex,
    scope: Scope::Cluster,
    work: Work::Write,
    priority: Priority::Ordinary,
    rights: RequiredRights::Unserved,
};

/// The call that reads keys.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
/// The call that runs a transaction.
pub const TXN: &str = "/etcdserverpb.KV/Txn";
/// The stream of watches.
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// The stream that keeps leases alive.
pub const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// The call that returns tokens.
pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// A member's view of itself.
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
/// gRPC's own health service.
pub const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

impl Method {
    /// Returns true if a call may be sent again although it may have been carried out.
    pub fn is_repeatable(&self) -> bool {
        self.effect != Effect::Mutation || self.rpc.is_harmless_mutation()
    }

    /// The row of a path, or [`OTHER`].
    pub fn find(path: &str) -> &'static Method {
        // The most frequent methods stand first, and most others differ in length.
        METHODS.iter().find(|method| method.path == path).unwrap_or(&OTHER)
    }

    /// The name for metrics. All methods without a row share one, so clients cannot create labels.
    pub fn label(&self) -> &'static str {
        self.path.trim_start_matches('/')
    }

    /// Returns true if a call may last as long as its client likes, or keep a member busy for long. Short calls must
    /// not wait behind such a call.
    pub fn may_last(&self) -> bool {
        let is_long_work = || matches!(self.rpc, Rpc::Compact | Rpc::Defragment | Rpc::Hash | Rpc::HashKV);
        self.shape != Shape::Unary || self.rpc.waits_for_clients() || is_long_work()
    }

    /// Returns true if a call has no end of its own: it lasts as long as its client or other clients like.
    pub fn is_open_ended(&self) -> bool {
        self.shape == Shape::Duplex || self.work == Work::Stream || self.rpc.waits_for_clients()
    }

    /// Returns true for the stream that keeps leases alive.
    pub fn is_keep_alive(&self) -> bool {
        self.rpc == Rpc::LeaseKeepAlive
    }
}

impl Rpc {
    /// The row of the method.
    pub fn method(self) -> &'static Method {
        METHODS.get(self as usize).unwrap_or(&OTHER)
    }

    /// `/service/Method`.
    pub fn path(self) -> &'static str {
        self.method().path
    }

    /// See [`Work`].
    pub fn work(self) -> Work {
        self.method().work
    }

    /// See [`Priority::Reserved`].
    pub fn is_reserved(self) -> bool {
        self.method().priority == Priority::Reserved
    }

    /// Returns true if the response has as many objects as the request's keys.
    pub fn lists(self) -> bool {
        matches!(self, Rpc::Range | Rpc::RangeStream)
    }

    /// Returns true if the call may wait for other clients, for as long as those like. It must not hold a seat
    /// meanwhile, because the clients that it waits for may need that seat.
    pub fn waits_for_clients(self) -> bool {
        matches!(self, Rpc::Lock | Rpc::Campaign | Rpc::Observe)
    }

    /// Returns true if the response, or the change, may have many objects.
    pub fn answers_objects(self) -> bool {
        self.lists() || matches!(self, Rpc::DeleteRange | Rpc::Txn)
    }

    /// Returns true if the call is a single raft proposal, so that a refusal for overload means that nothing has
    /// changed. A lock, for example, takes several steps.
    pub fn is_one_proposal(self) -> bool {
        matches!(self, Rpc::Put | Rpc::DeleteRange | Rpc::Txn | Rpc::LeaseGrant | Rpc::LeaseRevoke)
    }

    /// Returns true if the call returns whatever its member has applied, and the response has no revision that tells
    /// how old that is.
    pub fn reads_local_state(self) -> bool {
        matches!(self, Rpc::LeaseLeases | Rpc::Snapshot | Rpc::Hash | Rpc::HashKV)
    }

    /// Returns true if the call changes something by which members decide later calls without asking the leader.
    pub fn changes_local_state(self) -> bool {
        match self {
            Rpc::MemberAdd | Rpc::MemberRemove | Rpc::MemberUpdate | Rpc::MemberPromote => true,
            Rpc::Authenticate | Rpc::Compact => true,
            _ => self.method().rights == RequiredRights::Apply && self.method().effect == Effect::Mutation,
        }
    }

    /// Returns true for a mutation that does no harm if it runs twice. A login only leaves an unused token behind.
    pub fn is_harmless_mutation(self) -> bool {
        self == Rpc::Authenticate
    }

    /// Returns true if requests name keys. The name of a lock or an election counts as its key.
    pub fn names_keys(self) -> bool {
        self.answers_objects() || matches!(self, Rpc::Put | Rpc::Watch | Rpc::Lock | Rpc::Campaign)
    }
}

impl fmt::Display for Rpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// No method has this name.
#[derive(Debug, thiserror::Error)]
#[error("no method is called {name:?}{}", .near.map(|near| format!("; did you mean {near}?")).unwrap_or_default())]
pub struct UnknownRpc {
    name: String,
    near: Option<&'static str>,
}

impl FromStr for Rpc {
    type Err = UnknownRpc;

    fn from_str(name: &str) -> Result<Rpc, UnknownRpc> {
        Rpc::ALL.iter().copied().find(|rpc| rpc.name() == name).ok_or_else(|| UnknownRpc {
            name: name.to_owned(),
            near: suggest::nearest(name, Rpc::ALL.iter().map(|rpc| rpc.name())),
        })
    }
}

impl<'de> Deserialize<'de> for Rpc {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Rpc, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

impl Serialize for Rpc {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// The paths of all methods in etcd's `.proto` files.
pub fn etcd_paths() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|row| row.path).filter(|path| !path.starts_with("/grpc."))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;
    use crate::DESCRIPTORS;

    #[test]
    fn every_method_of_the_descriptors_has_a_row_of_its_shape() {
        let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
        let mut seen = 0;
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let row = Method::find(&path);
                    assert_eq!(row.path, path, "a method of etcd has no row: decide what it is");
                    let shape = match (method.client_streaming(), method.server_streaming()) {
                        (false, false) => Shape::Unary,
                        (false, true) => Shape::Responses,
                        (true, _) => Shape::Duplex,
                    };
                    assert_eq!(row.shape, shape, "{path}");
                    assert_ne!(row.rights, RequiredRights::Unserved, "{path} needs a decision about its rights");
                    seen += 1;
                }
            }
        }
        assert_eq!(seen, etcd_paths().count());
    }

    #[test]
    fn a_path_is_in_the_table_once() {
        for (i, method) in METHODS.iter().enumerate() {
            assert!(METHODS[..i].iter().all(|other| other.path != method.path), "{}", method.path);
        }
    }

    #[test]
    fn an_unknown_method_is_never_sent_twice_and_has_one_label() {
        let method = Method::find("/etcdserverpb.KV/Invented");
        assert_eq!((method.effect, method.shape, method.label()), (Effect::Mutation, Shape::Duplex, "other"));
    }

    #[test]
    fn methods_that_keep_a_cluster_alive_are_never_shed() {
        for path in [LEASE_KEEP_ALIVE, "/etcdserverpb.Lease/LeaseRevoke", "/etcdserverpb.KV/Compact", STATUS] {
            assert_eq!(Method::find(path).priority, Priority::Reserved, "{path}");
        }
    }

    #[test]
    fn names_and_paths_lead_back_to_their_method() {
        for &rpc in Rpc::ALL {
            assert_eq!(rpc.name().parse::<Rpc>().expect("a known name"), rpc);
            assert_eq!(Method::find(rpc.path()).rpc, rpc);
            assert_eq!(rpc.method().rpc, rpc);
        }
        let error = "Rnage".parse::<Rpc>().expect_err("no such method");
        assert_eq!(error.to_string(), "no method is called \"Rnage\"; did you mean Range?");
    }
}
