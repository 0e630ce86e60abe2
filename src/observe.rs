//! Shows the state of a running gateway: `forebay top`, `forebay quota` and `forebay tap`.

mod arguments;
mod policy_status;
mod quota;
mod request;
mod table;
mod tap;
mod top;
mod trial;

use self::arguments::Arguments;
pub use self::{
    arguments::{ObserveSettings, flags},
    policy_status::policy_status,
    quota::quota,
    tap::tap,
    top::top,
    trial::{TrialView, policy_trial, policy_trial_offline},
};
pub(crate) use self::{request::authorization, table::bytes};
use crate::flags::Problem;

/// Returns the error of an invalid command line.
pub fn check(args: &[String]) -> Result<(), Problem> {
    Arguments::read(args).map(drop)
}
