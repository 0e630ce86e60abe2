//! The value of a guard. Together with the guard's version, it tells how many objects can have been created.

use bytes::Bytes;

/// The number of hexadecimal digits of each field. With a fixed width, etcd compares values in the order of the fields.
const DIGITS: usize = 16;

/// The value of a guard. Its fields are stored inverted, so each later value is less than those before it. So is the
/// empty value, and one comparison rules out all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GuardValue {
    /// The revision at which the guard was seen without a value.
    epoch: u64,
    /// The keys that writes of this epoch have put besides their first one. The guard's version counts the first ones.
    extra_keys: u64,
}

impl GuardValue {
    pub(super) fn first(revision: i64) -> GuardValue {
        GuardValue { epoch: revision.cast_unsigned(), extra_keys: 0 }
    }

    /// Returns `None` for any other value, such as the empty one of earlier releases.
    pub(super) fn parse(bytes: &[u8]) -> Option<GuardValue> {
        let (epoch, extra_keys) = str::from_utf8(bytes).ok()?.split_at_checked(DIGITS)?;
        let number = |digits| u64::from_str_radix(digits, 16).ok().map(|inverted| !inverted);
        Some(GuardValue { epoch: number(epoch)?, extra_keys: number(extra_keys)? })
            .filter(|value| value.encode() == bytes)
    }

    pub(super) fn plus(self, keys: u64) -> GuardValue {
        GuardValue { extra_keys: self.extra_keys.saturating_add(keys), ..self }
    }

    pub(super) fn encode(self) -> Bytes {
        format!("{:0DIGITS$x}{:0DIGITS$x}", !self.epoch, !self.extra_keys).into()
    }
}
