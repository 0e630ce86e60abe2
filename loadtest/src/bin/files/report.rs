//! Prints the table of results.

use std::time::Duration;

use crate::options::Options;

/// The measurements of one target, by name.
pub(crate) type Figures = Vec<(&'static str, f64)>;

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

pub(crate) fn print(options: &Options, measured: &[Figures]) {
    let by_name = |wanted: &str| options.targets().iter().position(|(name, _)| *name == wanted);
    for (line, (what, _)) in measured[0].iter().enumerate() {
        let value = |target: usize| measured[target][line].1;
        let values: String = (0..measured.len()).map(|target| format!("{:12.3}", value(target))).collect();
        let ratio = by_name("forebay").zip(by_name("etcd")).map(|(ours, theirs)| value(ours) / value(theirs));
        println!("{what:36}{values}{:>12}", ratio.map_or(String::new(), |ratio| format!("{ratio:.2}")));
    }
}
