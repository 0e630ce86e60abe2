//! Runs cases on the reference and on a target, and reports the differences.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::{
    allowed,
    cases::{self, Case},
    diff::{Difference, differences},
    outcome::Step,
    session::Session,
    target::{Target, TargetKind},
};

/// Number of cases that run at a time. Most of a case's time is spent waiting for two processes to start.
const CONCURRENT_CASES: usize = 6;

/// Number of differences that are printed for a case, unless `$CASE` selects it.
const PRINTED: usize = 6;

/// The results of all cases.
#[derive(Debug, Default)]
pub struct CasesReport {
    /// The failures as text; empty if the target behaves like the reference.
    pub text: String,
    /// The texts of all errors that the reference returned.
    pub errors: BTreeSet<String>,
}

/// The result of one case.
#[derive(Debug)]
struct CaseResult {
    case: &'static Case,
    /// All differences that are not allowed.
    failures: Vec<String>,
    errors: BTreeSet<String>,
}

/// A case has exceeded its time limit.
#[derive(Debug, thiserror::Error)]
#[error("the case has not ended after {after:.0?}; last step: {last_step:?}; log:\n{log}")]
struct Unfinished {
    /// Much more than the limit means that the test's own thread stood still.
    after: Duration,
    last_step: Option<Step>,
    log: String,
}

/// Runs every case whose name contains `$CASE`, or all of them.
pub async fn run_all(kind: TargetKind) -> anyhow::Result<CasesReport> {
    let filter = std::env::var("CASE").unwrap_or_default();
    let printed = if filter.is_empty() { PRINTED } else { usize::MAX };
    let chosen: Vec<&Case> = cases::all().into_iter().filter(|case| case.name.contains(&filter)).collect();
    anyhow::ensure!(!chosen.is_empty(), "no case has {filter:?} in its name");
    let all = chosen.len();
    let results: Vec<anyhow::Result<CaseResult>> =
        stream::iter(chosen).map(|case| run(kind, case)).buffer_unordered(CONCURRENT_CASES).collect().await;
    let mut report = CasesReport::default();
    let mut failed = 0;
    for result in results {
        let CaseResult { case, failures, errors } = result?;
        report.errors.extend(errors);
        if failures.is_empty() {
            continue;
        }
        failed += 1;
        writeln!(report.text, "case {} ({}):", case.name, case.about)?;
        for failure in failures.iter().take(printed) {
            writeln!(report.text, "  {failure}")?;
        }
        if failures.len() > printed {
            writeln!(report.text, "  and {} more; all with CASE={}", failures.len() - printed, case.name)?;
        }
    }
    if failed > 0 {
        writeln!(report.text, "{failed} of {all} cases are not on {kind} as on {}", TargetKind::REFERENCE)?;
        writeln!(report.text, "one alone: CASE=<name> cargo test -p forebay-conformance cases")?;
    }
    Ok(report)
}

/// Runs one case on both and compares the records. Returns an error only if the reference does not run.
async fn run(kind: TargetKind, case: &'static Case) -> anyhow::Result<CaseResult> {
    let (reference, target) = tokio::join!(reference(case), record(kind, case));
    let reference = reference.with_context(|| format!("case {} on {}", case.name, TargetKind::REFERENCE))?;
    let mut errors = BTreeSet::new();
    reference.iter().for_each(|step| error_texts(&step.outcome, &mut errors));
    let failures = match target {
        Ok(target) => judge(kind, case.name, reference, &target),
        // If the target does not run at all, this is a difference too, and may be allowed too.
        Err(error) => {
            let target = Some(json!(format!("{error:#}")));
            let difference = Difference { path: "run".to_owned(), reference: None, target };
            let allowed = allowed::reason(kind, case.name, &difference);
            if allowed.is_some() { Vec::new() } else { vec![format!("does not run: {error:#}")] }
        }
    };
    Ok(CaseResult { case, failures, errors })
}

/// The reference's record of a case. It is made once, for all targets.
async fn reference(case: &'static Case) -> anyhow::Result<&'static Vec<Step>> {
    static RECORDS: LazyLock<BTreeMap<&str, OnceCell<Vec<Step>>>> =
        LazyLock::new(|| cases::all().into_iter().map(|case| (case.name, OnceCell::new())).collect());
    RECORDS[case.name].get_or_try_init(|| record(TargetKind::REFERENCE, case)).await
}

async fn record(kind: TargetKind, case: &Case) -> anyhow::Result<Vec<Step>> {
    // On a busy machine, real etcd can miss a case's time limit. That says nothing about Forebay.
    let may_repeat = |error: &anyhow::Error| {
        error.is::<cases::Disturbed>() || matches!(kind, TargetKind::Etcd(_)) && error.is::<Unfinished>()
    };
    let mut repeats = 0..3;
    loop {
        match record_once(kind, case).await {
            Err(error) if may_repeat(&error) && repeats.next().is_some() => {
                eprintln!("case {} on {kind} is repeated: {error:#}", case.name);
            }
            recorded => return recorded,
        }
    }
}

async fn record_once(kind: TargetKind, case: &Case) -> anyhow::Result<Vec<Step>> {
    let target = Target::start(kind, case.args).await?;
    let mut session = Session::open(&target).await?;
    let began = Instant::now();
    let Ok(result) = tokio::time::timeout(cases::LIMIT, (case.run)(&mut session)).await else {
        let (after, last_step, log) = (began.elapsed(), session.steps.pop(), target.log());
        return Err(Unfinished { after, last_step, log }.into());
    };
    result?;
    // Ending processes and removing their files can wait seconds for the disk. The other cases run on this thread, and
    // would miss their time limits meanwhile.
    tokio::task::spawn_blocking(move || drop(target)).await?;
    Ok(session.steps)
}

/// Returns the differences between two records that are not allowed, as text.
pub fn judge(kind: TargetKind, case: &str, reference: &[Step], target: &[Step]) -> Vec<String> {
    let mut failures = Vec::new();
    for index in 0..reference.len().max(target.len()) {
        let (ours, theirs) = (target.get(index), reference.get(index));
        let tree = |step: Option<&Step>| step.map_or(json!("no such step"), |step| step.outcome.clone());
        let call = theirs.or(ours).map_or("", |step| &step.call);
        for Difference { path, reference, target } in differences(&tree(theirs), &tree(ours)) {
            let difference = Difference { path: format!("{index}.{path}"), reference, target };
            if allowed::reason(kind, case, &difference).is_none() {
                failures.push(format!("{call}\n    {difference}"));
            }
        }
    }
    failures
}

/// Collects the error texts from all parts of an outcome.
fn error_texts(outcome: &Value, found: &mut BTreeSet<String>) {
    match outcome {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if name == "message" || name == "cancel_reason" => {
                        found.insert(text.clone());
                    }
                    value => error_texts(value, found),
                }
            }
        }
        Value::Array(elements) => elements.iter().for_each(|element| error_texts(element, found)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Both sides of a comparison, for tests that send each request to both before the next one.
#[derive(Debug)]
pub struct TargetPair {
    /// The reference and its client.
    pub reference: (Target, Session),
    /// The target and its client.
    pub target: (Target, Session),
}

impl TargetPair {
    /// Starts both.
    pub async fn start(kind: TargetKind, args: &[&str]) -> anyhow::Result<TargetPair> {
        let open = async |kind| {
            let target = Target::start(kind, args).await?;
            let session = Session::open(&target).await?;
            anyhow::Ok((target, session))
        };
        let (reference, target) = tokio::join!(open(TargetKind::REFERENCE), open(kind));
        Ok(TargetPair { reference: reference?, target: target? })
    }
}
