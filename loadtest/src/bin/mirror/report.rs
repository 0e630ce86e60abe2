//! Prints the table of results.

use forebay_loadtest::statistics::median;

/// The measurements of one run.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// Operations a second.
    pub rate: f64,
    /// CPU time of the front tier for each operation, in microseconds.
    pub own_us: f64,
    /// CPU time of the store for each operation, in microseconds.
    pub upstream_us: f64,
    /// Calls to the store for each operation.
    pub requests: f64,
}

/// A goal for the gateway. Rates and CPU times are relative to etcd without a gateway.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// The lowest throughput.
    Rate(f64),
    /// The highest CPU time of the gateway for each operation.
    Cpu(f64),
    /// The highest number of calls to the store for each operation.
    Requests(f64),
}

/// The measurements of one kind of work, for all front tiers and rounds.
pub struct Row<'a> {
    name: &'a str,
    goals: &'a [Goal],
    /// By front tier, in the order in which they were first measured.
    runs: Vec<(&'static str, Vec<Figures>)>,
}

impl<'a> Row<'a> {
    pub fn new(name: &'a str, goals: &'a [Goal]) -> Row<'a> {
        Row { name, goals, runs: Vec::new() }
    }

    pub fn add(&mut self, front: &'static str, figures: Figures) {
        match self.runs.iter_mut().find(|(name, _)| *name == front) {
            Some((_, runs)) => runs.push(figures),
            None => self.runs.push((front, vec![figures])),
        }
    }

    /// Returns the store's CPU time for each operation through a front tier, in microseconds.
    pub fn upstream_us(&self, front: &str) -> f64 {
        let runs = self.runs.iter().filter(|(name, _)| *name == front).flat_map(|(_, runs)| runs);
        median(runs.map(|run| run.upstream_us)).unwrap_or(f64::NAN)
    }

    /// Prints the medians of all rounds, absolute and relative to the direct run of the same round.
    pub fn print(&self) {
        let Some((_, direct)) = self.runs.first() else { return };
        for (index, (front, runs)) in self.runs.iter().enumerate() {
            let all = |of: fn(&Figures) -> f64| median(runs.iter().map(of)).unwrap_or(f64::NAN);
            let multiple = |of: fn(&Figures) -> f64| {
                median(runs.iter().zip(direct).map(|(run, base)| of(run) / of(base))).unwrap_or(f64::NAN)
            };
            print!("{:<13} {front:<11} {:>10.1} /s {:>10.2} us CPU", self.name, all(|f| f.rate), all(|f| f.own_us));
            if index > 0 {
                print!(" + {:.2} upstream, {:.4} requests", all(|f| f.upstream_us), all(|f| f.requests));
                print!("; x direct: rate {:.2}, CPU {:.3}", multiple(|f| f.rate), multiple(|f| f.own_us));
            }
            println!();
            if index > 0 && index + 1 == self.runs.len() {
                for goal in self.goals {
                    match *goal {
                        Goal::Rate(least) => print_goal("rate", multiple(|f| f.rate), least, true),
                        Goal::Cpu(most) => print_goal("gateway CPU", multiple(|f| f.own_us), most, false),
                        Goal::Requests(most) => print_goal("requests upstream", all(|f| f.requests), most, false),
                    }
                }
            }
        }
    }
}

/// Prints a result and whether it reaches its goal.
pub fn print_goal(what: &str, is: f64, goal: f64, is_least: bool) {
    let (word, reached) = if is_least { ("least", is >= goal) } else { ("most", is <= goal) };
    println!("    {} {what}: {is:.3}, goal: at {word} {goal}", if reached { "reached" } else { "MISSED " });
}
