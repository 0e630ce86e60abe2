//! The prefixes of the keys that Forebay itself keeps in a cluster. They are part of the data format.

/// The prefix of the quotas that members enforce: one key for each policy, with its quotas in JSON.
pub const QUOTA_RECORDS: &str = "forebay/quotas/";
/// The prefix of the guard keys, which gateways compare and write to count creates near a quota's limit.
pub const QUOTA_GUARDS: &str = "forebay/quota/";
/// The prefix of the keys by which gateways divide rates. The name of the policy follows it.
pub const SHARED_RATES: &str = "forebay/gateways/";

/// Returns true for a key with any of these prefixes.
pub fn is_own_key(key: &[u8]) -> bool {
    [QUOTA_RECORDS, QUOTA_GUARDS, SHARED_RATES].iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}
