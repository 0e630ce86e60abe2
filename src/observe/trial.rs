//! Shows what a policy file would have done with recorded requests: `forebay policy try`.

use std::{fs::File, io::BufReader, sync::atomic::AtomicBool, time::Instant};

use forebay_policies::{
    Mode, Policy, Recording,
    replay::{self, PolicyComparison, RefusalComparison, ReplayedQuotas},
};
use serde_json::Value;

use super::{
    arguments::{Arguments, OutputFormat},
    request::{self, parse_json},
    table::{Table, bytes, count},
};
use crate::{
    flags::{Problem, file::os_text},
    report::print_error,
};

/// The table that shows the result of a trial.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TrialView {
    /// The refusals by both policies: `policy try`.
    Refusals,
    /// The traffic that would get another rule, or be refused: `policy apply --dry-run`.
    Changes,
}

/// Sends a policy file to a gateway, which tries it on the requests of the last hour.
pub fn policy_trial(file: &str, view: TrialView, args: &[String]) -> Result<String, Problem> {
    let arguments = Arguments::read(args)?;
    let text = request::post(&arguments.endpoint, "policy/try", file)?;
    if arguments.output == OutputFormat::Json {
        return Ok(text);
    }
    let comparison: PolicyComparison = parse_json(&text)?;
    // A gateway of the first release reports only the changes.
    let has_refusals = parse_json::<Value>(&text)?.get("refusals").is_some();
    Ok(render(&comparison, if has_refusals { view } else { TrialView::Changes }, arguments.output))
}

/// Tries a policy on a file that `forebay tap -o json` has written. No gateway is needed.
pub fn policy_trial_offline(policy: &Policy, path: &str, view: TrialView, args: &[String]) -> Result<String, Problem> {
    let arguments = Arguments::read(args)?;
    let file = File::open(path).map_err(|error| Problem::new(format!("open {path}: {}", os_text(&error))))?;
    let mut recording = forebay_gateway::read_recording(BufReader::new(file))
        .map_err(|error| Problem::new(format!("{path}: {error}")).hint("record with: forebay tap -o json > FILE"))?;
    let mut notes: Vec<String> = missing_facts(policy, &recording).into_iter().map(str::to_owned).collect();
    notes.extend(recording.forget_untrusted_names(policy));
    let quotas = ReplayedQuotas::new(&policy.quotas, &recording);
    let treatments = replay::replay(Instant::now(), &recording, policy, quotas, &AtomicBool::new(false))
        .expect("invariant: nothing stops this replay");
    let mut comparison = PolicyComparison::new(&recording, policy, &treatments);
    comparison.notes.splice(..0, notes);
    if arguments.output == OutputFormat::Json {
        let json = serde_json::to_string(&comparison).expect("invariant: a comparison can be written as JSON");
        return Ok(json + "\n");
    }
    Ok(render(&comparison, view, arguments.output))
}

/// The facts that the policy needs and the recording of a tap does not have.
fn missing_facts(policy: &Policy, recording: &Recording) -> Vec<&'static str> {
    let mut missing = Vec::new();
    let clients = || recording.shapes.iter().map(|shape| &shape.client);
    if policy.uses_agents() && clients().all(|client| client.agent.is_none()) {
        missing.push("the recording has no user agents: tap records them only if the gateway's policy uses them");
    }
    if policy.uses_metadata() && clients().all(|client| client.metadata.is_none()) {
        missing.push("the recording has no names in metadata: tap records them only if the gateway's policy uses them");
    }
    if !policy.quotas.is_empty() {
        missing.push("a recording does not include existing data, so all quotas start with no usage");
    }
    if !policy.namespaces.is_empty() {
        missing.push("namespaces: the recorded keys have the prefixes of the policy that was active");
    }
    if policy.has_limit(|limits| limits.watches.or(limits.streams).is_some()) {
        missing.push(
            "watches and streams: a recording contains neither individual watches nor streams that are still open",
        );
    }
    missing
}

fn render(comparison: &PolicyComparison, view: TrialView, output: OutputFormat) -> String {
    let text = match view {
        TrialView::Refusals => render_refusals(comparison, output),
        TrialView::Changes => render_changes(comparison, output),
    };
    if output == OutputFormat::Csv {
        print_error(&(render_namespace_changes(comparison) + &caveats(comparison)));
        return text;
    }
    render_namespace_changes(comparison) + &text
}

fn render_namespace_changes(comparison: &PolicyComparison) -> String {
    if comparison.namespace_changes.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["CLIENT", "NAMESPACE NOW", "NAMESPACE THEN"]);
    "these clients would see other keys".clone_into(&mut table.title);
    let shown = |prefix: String| if prefix.is_empty() { "(none)".to_owned() } else { prefix };
    for row in comparison.namespace_changes.iter().cloned() {
        table.row([row.client, shown(row.prefix_now), shown(row.prefix_then)]);
    }
    format!("{table}\n")
}

/// The lines that say what the result does not cover.
fn caveats(comparison: &PolicyComparison) -> String {
    let PolicyComparison { left_out, notes, .. } = comparison;
    let unrecorded = (*left_out > 0).then(|| format!("{left_out} more requests in this period were not recorded\n"));
    unrecorded.into_iter().chain(notes.iter().map(|note| format!("note: {note}\n"))).collect()
}

fn render_changes(comparison: &PolicyComparison, output: OutputFormat) -> String {
    let head = ["CLIENT", "PREFIX", "RPC", "REQ/s", "LOAD/s", "RULE NOW", "RULE THEN", "LEVEL", "MODE", "EXCEEDS"];
    let mut table = Table::new(&head);
    for row in comparison.changes.iter().cloned() {
        let (requests, load) = (count(row.requests_per_second), bytes(row.load_bytes_per_second));
        let (now, then, level) = (row.rule_now, row.rule_then, row.level_then);
        let exceeds = row.exceeds.unwrap_or_default();
        table.row([row.client, row.prefix, row.rpc, requests, load, now, then, level, mode_name(row.mode), exceeds]);
    }
    match output {
        OutputFormat::Csv => table.csv(),
        _ if comparison.changes.is_empty() => {
            // A gateway that has just started knows few requests. One of the first release does not say how many.
            let basis = (comparison.from_micros > 0).then(|| format!("tried on {}\n", period(comparison)));
            let other = if comparison.namespace_changes.is_empty() { "a" } else { "any other" };
            format!(
                "no recent client would notice {other} change\n{}{}",
                basis.unwrap_or_default(),
                caveats(comparison)
            )
        }
        _ => table.to_string() + &caveats(comparison),
    }
}

fn mode_name(mode: Mode) -> String {
    if mode == Mode::Shadow { "Shadow" } else { "Enforce" }.to_owned()
}

fn render_refusals(comparison: &PolicyComparison, output: OutputFormat) -> String {
    let mut table = Table::new(&[
        "CLIENT",
        "RPC",
        "PREFIX",
        "REFUSED BY",
        "REASON",
        "MODE",
        "REQUESTS",
        "NOW",
        "THEN",
        "FIRST",
        "LAST",
    ]);
    for row in &comparison.refusals {
        let RefusalComparison { client, by, reason, rpc, prefix, .. } = row;
        let [client, by, reason, rpc, prefix] = [client, by, reason, rpc, prefix].map(String::clone);
        let mode = mode_name(row.mode);
        let [requests, now, then] = [row.requests, row.refused_now, row.refused_then].map(|count| count.to_string());
        let (first, last) = (clock(row.first_micros), clock(row.last_micros));
        table.row([client, rpc, prefix, by, reason, mode, requests, now, then, first, last]);
    }
    if output == OutputFormat::Csv {
        return table.csv();
    }
    let PolicyComparison { refused_now, refused_then, .. } = comparison;
    let mut text = format!("{}: {refused_now} refused now, {refused_then} with this policy\n", period(comparison));
    if comparison.shadow_refused_then > 0 {
        let more = comparison.shadow_refused_then;
        text += &format!("{more} more if its rules and quotas in Shadow mode were enforced\n");
    }
    text += &caveats(comparison);
    if !comparison.refusals.is_empty() {
        text += &format!("\n{table}");
    }
    text
}

/// Says which requests a policy was tried on.
fn period(PolicyComparison { requests, window_seconds, from_micros, .. }: &PolicyComparison) -> String {
    format!("{requests} requests in {} since {} UTC", format_duration(*window_seconds), clock(*from_micros))
}

/// Formats a duration in whole seconds or minutes.
fn format_duration(seconds: f64) -> String {
    if seconds < 120.0 { format!("{seconds:.0} seconds") } else { format!("{:.0} minutes", seconds / 60.0) }
}

/// Formats the time of day in UTC.
fn clock(micros: u64) -> String {
    let seconds = micros / 1_000_000 % 86_400;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use forebay_policies::IdentitySource;

    use super::*;

    #[test]
    fn names_that_the_recording_lacks_are_noted() {
        let line = r#"{"atMicros":1,"attributes":["agent=a"],"rpc":"Put","request":{"key":"L2E=","value":"MQ=="}}"#;
        let recording = forebay_gateway::read_recording(line.as_bytes()).expect("a recording");
        let missing = |source| {
            let policy = Policy { identity: vec![source], ..Policy::builtin() };
            missing_facts(&policy, &recording).len()
        };
        assert_eq!(missing(IdentitySource::UserAgent), 0);
        assert_eq!(missing(IdentitySource::Metadata("x-tenant".to_owned())), 1);
    }

    #[test]
    fn a_dry_run_says_what_it_does_not_cover() {
        let comparison = PolicyComparison { left_out: 5, notes: vec!["why".to_owned()], ..PolicyComparison::default() };
        assert_eq!(
            render_changes(&comparison, OutputFormat::Table),
            "no recent client would notice a change\n5 more requests in this period were not recorded\nnote: why\n"
        );
        let after_restart = PolicyComparison { from_micros: 1, window_seconds: 2.0, ..PolicyComparison::default() };
        let text = render_changes(&after_restart, OutputFormat::Table);
        assert!(text.ends_with("\ntried on 0 requests in 2 seconds since 00:00:00 UTC\n"), "{text}");
    }

    #[test]
    fn a_dry_run_names_the_clients_that_change_their_namespace() {
        let line = r#"{"atMicros":1,"attributes":["CN=a"],"rpc":"Put","request":{"key":"L2E=","value":"MQ=="}}"#;
        let recording = forebay_gateway::read_recording(line.as_bytes()).expect("a recording");
        let shown = |policy: Policy| {
            let mut comparison = PolicyComparison::default();
            comparison.add_namespace_changes(&recording, &Policy::builtin_in("/a/"), &policy);
            render(&comparison, TrialView::Changes, OutputFormat::Table)
        };
        assert_eq!(shown(Policy::builtin_in("/a/")), "no recent client would notice a change\n");
        let text = shown(Policy::builtin()).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.ends_with("CN=a /a/ (none) no recent client would notice any other change"), "{text}");
    }

    #[test]
    fn the_refusals_of_both_policies_stand_side_by_side() {
        let row = RefusalComparison {
            client: "user=ci".to_owned(),
            by: "writes".to_owned(),
            reason: "requests".to_owned(),
            mode: Mode::Enforce,
            requests: 900,
            refused_now: 0,
            refused_then: 120,
            first_micros: 3_723_000_000,
            last_micros: 3_725_000_000,
            rpc: "Put".to_owned(),
            prefix: "/ci/".to_owned(),
        };
        let comparison = PolicyComparison {
            requests: 1000,
            window_seconds: 3600.0,
            refused_then: 120,
            refusals: vec![row],
            notes: vec!["quota a: bytes is not predicted".to_owned()],
            ..PolicyComparison::default()
        };
        let text = render_refusals(&comparison, OutputFormat::Table);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "1000 requests in 60 minutes since 00:00:00 UTC: 0 refused now, 120 with this policy");
        assert_eq!(lines[1], "note: quota a: bytes is not predicted");
        let words: Vec<&str> = lines[4].split_whitespace().collect();
        let wanted =
            ["user=ci", "Put", "/ci/", "writes", "requests", "Enforce", "900", "0", "120", "01:02:03", "01:02:05"];
        assert_eq!(words, wanted);
        assert_eq!(render_refusals(&comparison, OutputFormat::Csv).lines().count(), 2);
    }
}
