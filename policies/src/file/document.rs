//! The types of a policy file. `schema.json` explains the keys, and a test compares it with these types.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    IdentitySource, Limits, Match, Network, Subject,
    units::{GoDuration, Percent, Quantity, Rate},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Document {
    pub api_version: ApiVersion,
    pub kind: DocumentKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Metadata>,
    pub spec: Spec,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum ApiVersion {
    /// By default, rules are in Shadow mode, and quotas are enforced.
    #[serde(rename = "forebay.dev/v1alpha1")]
    V1Alpha1,
    /// By default, rules and quotas are in Shadow mode.
    #[serde(rename = "forebay.dev/v1beta1")]
    V1Beta1,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum DocumentKind {
    TrafficPolicy,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Metadata {
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Spec {
    /// The mode of rules and quotas that do not set their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<Vec<IdentitySource>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_peers: Vec<Network>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<Vec<Subject>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub built_in_rates: Option<BuiltInRates>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub priority_levels: Vec<LevelSpec>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flow_rules: Vec<RuleSpec>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quotas: Vec<QuotaSpec>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<NamespaceSpec>,
}

/// Higher rates for the built-in rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BuiltInRates {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logins: Option<Rate>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locks: Option<Rate>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LevelSpec {
    pub name: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exempt: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lendable: Option<Percent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub borrowing: Option<Percent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hand_size: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_length: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_wait: Option<GoDuration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub codel: Option<CodelSpec>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CodelSpec {
    pub target: GoDuration,
    pub interval: GoDuration,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RuleSpec {
    pub name: String,
    pub matching_precedence: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    #[serde(rename = "match")]
    pub matches: Match,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub distinguish_by: Option<Vec<Distinguisher>>,
    #[serde(default = "catch_all")]
    pub priority_level: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<Limits>,
    #[serde(default)]
    pub on_limit: OnLimit,
    #[serde(default, skip_serializing_if = "Scope::is_default")]
    pub scope: Scope,
}

/// The scope of a rule's rates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// Each gateway has the full rates.
    #[default]
    Gateway,
    /// All gateways together have the rates. Each has a share.
    Cluster,
}

impl Scope {
    fn is_default(&self) -> bool {
        *self == Scope::default()
    }
}

/// Selects if a rule is enforced, or only counts what it would have done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    #[default]
    Shadow,
    Enforce,
}

/// The action for a request that exceeds the limits of its rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnLimit {
    /// The request waits, at most as long as its level allows. Then it is refused.
    #[default]
    Queue,
    /// The request is refused at once.
    Reject,
    /// Like `Queue`. In addition, a range above the limit of objects is read from the upstream in pages instead of
    /// being refused.
    Paginate,
}

/// The attributes that divide the requests of a rule into flows. Each flow has its own limits and queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distinguisher {
    Client,
    /// The folder of the first key, up to this number of slashes.
    Prefix(u8),
    Rpc,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct QuotaSpec {
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    pub prefix: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<Segment>,
    pub hard: Hard,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warn_at: Option<Percent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_when_exceeded: Option<Vec<Allowed>>,
}

/// The level of a rule that does not name one.
fn catch_all() -> String {
    CATCH_ALL.to_owned()
}

impl Document {
    /// Sets the mode of each rule and quota that has none, from the defaults of the document.
    pub(super) fn fill_modes(&mut self) {
        let spec = &mut self.spec;
        let (rules, quotas) = match (spec.mode, self.api_version) {
            (Some(mode), _) => (mode, mode),
            (None, ApiVersion::V1Alpha1) => (Mode::Shadow, Mode::Enforce),
            (None, ApiVersion::V1Beta1) => (Mode::Shadow, Mode::Shadow),
        };
        spec.flow_rules.iter_mut().for_each(|rule| rule.mode = rule.mode.or(Some(rules)));
        spec.quotas.iter_mut().for_each(|quota| quota.mode = quota.mode.or(Some(quotas)));
    }
}

/// Divides a quota into one budget for each folder, up to this number of slashes: `segment(4)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment(pub u8);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Hard {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects: Option<Quantity>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<Quantity>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_bytes: Option<Quantity>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompacted_bytes: Option<Quantity>,
}

/// The requests that pass while a quota is exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Allowed {
    Delete,
    UpdateNotLarger,
    LeaseRevoke,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NamespaceSpec {
    pub name: String,
    pub subjects: Vec<Subject>,
    pub prefix: String,
}

impl FromStr for Distinguisher {
    type Err = String;

    fn from_str(text: &str) -> Result<Distinguisher, String> {
        match text {
            "client" => Ok(Distinguisher::Client),
            "rpc" => Ok(Distinguisher::Rpc),
            other => match other.strip_prefix("prefix/").and_then(depth) {
                Some(depth) => Ok(Distinguisher::Prefix(depth)),
                None => Err(format!("invalid flow distinguisher {text:?}; write client, rpc or prefix/3")),
            },
        }
    }
}

impl fmt::Display for Distinguisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Distinguisher::Client => f.write_str("client"),
            Distinguisher::Prefix(depth) => write!(f, "prefix/{depth}"),
            Distinguisher::Rpc => f.write_str("rpc"),
        }
    }
}

impl FromStr for Segment {
    type Err = String;

    fn from_str(text: &str) -> Result<Segment, String> {
        let inner = text.strip_circumfix("segment(", ')');
        inner
            .and_then(depth)
            .map(Segment)
            .ok_or_else(|| format!("invalid per value {text:?}; write one like segment(4)"))
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "segment({})", self.0)
    }
}

/// Parses the depth of a folder. Keys with more than 16 slashes exist, but a deeper division is hardly useful.
fn depth(text: &str) -> Option<u8> {
    text.parse().ok().filter(|depth| (1..=16).contains(depth))
}

crate::serde_text::as_text!(Distinguisher, Segment);

/// The name of the level whose requests neither wait nor count.
pub const EXEMPT: &str = "exempt";
/// The name of the level for requests that no rule matches.
pub const CATCH_ALL: &str = "catch-all";
