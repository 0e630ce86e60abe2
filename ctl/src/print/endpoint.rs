//! Prints health, status and hashes of single endpoints.

use forebay_proto::etcdserverpb::{HashKvResponse, StatusResponse};
use forebay_utl::gotext::humane_bytes;

use super::{
    Printable, Printer,
    json::{self, Object},
};
use crate::screen::{self, Colour, Page};

/// The health of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointHealth {
    pub endpoint: String,
    /// The response time; empty if no request was sent.
    pub took: String,
    /// The error; empty if the endpoint is healthy.
    pub error: String,
}

impl Printable for Vec<EndpointHealth> {
    fn simple(&self, page: &mut Page, _: &Printer) {
        for EndpointHealth { endpoint, took, error } in self {
            match &error[..] {
                "" => {
                    page.add(format!("{endpoint} is ").as_bytes());
                    page.paint(Colour::Good, b"healthy");
                    page.line(format!(": successfully committed proposal: took = {took}"));
                }
                error => screen::print_error(&format!("{endpoint} is unhealthy: failed to commit proposal: {error}")),
            }
        }
    }

    fn fields(&self, page: &mut Page, _: &Printer) -> bool {
        for health in self {
            page.quoted("Endpoint", health.endpoint.as_bytes());
            page.field("Health", health.error.is_empty());
            page.field("Took", &health.took);
            page.field("Error", &health.error);
            page.line("");
        }
        true
    }

    fn json(&self, _: bool) -> String {
        let health = |health: &EndpointHealth| {
            Object::new()
                .raw("endpoint", json::string(&health.endpoint))
                .raw("health", health.error.is_empty())
                .raw("took", json::string(&health.took))
                .string("error", &health.error)
                .end()
        };
        all(self.iter().map(health))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }

    fn table(&self) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
        let row = |health: &EndpointHealth| {
            let EndpointHealth { endpoint, took, error } = health.clone();
            vec![endpoint, error.is_empty().to_string(), took, error]
        };
        Some((vec!["endpoint", "health", "took", "error"], self.iter().map(row).collect()))
    }
}

/// Formats a list. In Go, an empty list is `null`.
fn all(items: impl Iterator<Item = String>) -> String {
    let list = json::list(items);
    if list == "[]" { "null".to_owned() } else { list }
}

/// The status of an endpoint.
pub struct EndpointStatus {
    pub endpoint: String,
    pub answer: StatusResponse,
}

impl EndpointStatus {
    fn row(&self) -> Vec<String> {
        let status = &self.answer;
        let member = status.header.map_or(0, |header| header.member_id);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        let size = |bytes: i64| humane_bytes(u64::try_from(bytes).unwrap_or(0));
        let in_use = (status.db_size_in_use * 100).checked_div(status.db_size).unwrap_or(100);
        vec![
            self.endpoint.clone(),
            format!("{member:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            size(status.db_size),
            size(status.db_size_in_use),
            format!("{}%", 100 - in_use),
            size(status.db_size_quota),
            (status.leader == member).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    }

    fn object(&self) -> String {
        let status = &self.answer;
        let downgrade = status.downgrade_info.as_ref().map(|info| {
            Object::new().switch("enabled", info.enabled).string("targetVersion", &info.target_version).end()
        });
        let answer = json::answer(status.header.as_ref())
            .string("version", &status.version)
            .number("dbSize", status.db_size)
            .number("leader", status.leader)
            .number("raftIndex", status.raft_index)
            .number("raftTerm", status.raft_term)
            .number("raftAppliedIndex", status.raft_applied_index)
            .list("errors", status.errors.iter().map(|error| json::string(error)))
            .number("dbSizeInUse", status.db_size_in_use)
            .switch("isLearner", status.is_learner)
            .string("storageVersion", &status.storage_version)
            .number("dbSizeQuota", status.db_size_quota)
            .some("downgradeInfo", downgrade);
        Object::new().raw("Endpoint", json::string(&self.endpoint)).raw("Status", answer.end()).end()
    }
}

const COLUMNS: [&str; 16] = [
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

impl Printable for Vec<EndpointStatus> {
    fn simple(&self, page: &mut Page, _: &Printer) {
        self.iter().for_each(|state| page.line(state.row().join(", ")));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        for EndpointStatus { endpoint, answer } in self {
            let downgrade = answer.downgrade_info.clone().unwrap_or_default();
            page.header(answer.header.as_ref(), printer.is_hex);
            page.quoted("Version", answer.version.as_bytes());
            page.quoted("StorageVersion", answer.storage_version.as_bytes());
            page.field("DBSize", answer.db_size);
            page.field("DBSizeInUse", answer.db_size_in_use);
            page.field("DBSizeQuota", answer.db_size_quota);
            page.field("Leader", answer.leader);
            page.field("IsLearner", answer.is_learner);
            page.field("RaftIndex", answer.raft_index);
            page.field("RaftTerm", answer.raft_term);
            page.field("RaftAppliedIndex", answer.raft_applied_index);
            page.field("Errors", format!("[{}]", answer.errors.join(" ")));
            page.quoted("Endpoint", endpoint.as_bytes());
            page.quoted("DowngradeTargetVersion", downgrade.target_version.as_bytes());
            page.field("DowngradeEnabled", downgrade.enabled);
            page.line("");
        }
        true
    }

    fn json(&self, _: bool) -> String {
        all(self.iter().map(EndpointStatus::object))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }

    fn table(&self) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
        Some((COLUMNS.to_vec(), self.iter().map(EndpointStatus::row).collect()))
    }
}

/// The hash of an endpoint's data.
pub struct EndpointHash {
    pub endpoint: String,
    pub answer: HashKvResponse,
}

impl EndpointHash {
    fn row(&self) -> Vec<String> {
        vec![self.endpoint.clone(), self.answer.hash.to_string(), self.answer.hash_revision.to_string()]
    }
}

impl Printable for Vec<EndpointHash> {
    fn simple(&self, page: &mut Page, _: &Printer) {
        self.iter().for_each(|hash| page.line(hash.row().join(", ")));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        for EndpointHash { endpoint, answer } in self {
            page.header(answer.header.as_ref(), printer.is_hex);
            page.quoted("Endpoint", endpoint.as_bytes());
            page.field("Hash", answer.hash);
            page.field("HashRevision", answer.hash_revision);
            page.line("");
        }
        true
    }

    fn json(&self, _: bool) -> String {
        let hash = |hash: &EndpointHash| {
            let answer = json::answer(hash.answer.header.as_ref())
                .number("hash", hash.answer.hash)
                .number("compact_revision", hash.answer.compact_revision)
                .number("hash_revision", hash.answer.hash_revision);
            Object::new().raw("Endpoint", json::string(&hash.endpoint)).raw("HashKV", answer.end()).end()
        };
        all(self.iter().map(hash))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }

    fn table(&self) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
        Some((vec!["endpoint", "hash", "hash revision"], self.iter().map(EndpointHash::row).collect()))
    }
}
