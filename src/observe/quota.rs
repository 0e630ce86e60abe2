//! `forebay quota`: shows a gateway's quotas and their usage.

use std::process::ExitCode;

use serde::Deserialize;

use super::{
    arguments::{Arguments, OutputFormat},
    request::{self, parse_json},
    table::Table,
};
use crate::{
    flags::Problem,
    report::{print, print_error},
};

/// The response of `/forebay/v1/quota`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Quotas {
    #[serde(default)]
    storing_denied: bool,
    count_error: Option<String>,
    quotas: Vec<Quota>,
    budgets: Vec<Budget>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Quota {
    quota: String,
    mode: String,
    warn_at_percent: u64,
    #[serde(default)]
    bytes_uncounted: bool,
    shadow_refused: Option<u64>,
    leftover_key: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Budget {
    quota: String,
    prefix: String,
    #[serde(default = "objects")]
    resource: String,
    used: u64,
    hard: u64,
}

fn objects() -> String {
    "objects".to_owned()
}

/// `forebay quota`.
pub fn quota(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    let text = request::get(&arguments.endpoint, "quota")?;
    if arguments.output == OutputFormat::Json {
        return Ok(print(&text));
    }
    let quotas: Quotas = parse_json(&text)?;
    if quotas.storing_denied {
        print_error(
            "warning: any quotas under forebay/quotas/ stay in force and are not shown, because the gateway is not \
             logged in as an --upstream-user with the role root\n",
        );
    }
    if let Some(error) = &quotas.count_error {
        let error = error.escape_debug();
        print_error(&format!(
            "warning: rows may be outdated or missing, because the gateway could not count: {error}\n"
        ));
    }
    for Quota { quota, mode, .. } in quotas.quotas.iter().filter(|quota| quota.bytes_uncounted) {
        let effect = if mode == "Shadow" { "counted in Shadow mode" } else { "enforced" };
        print_error(&format!(
            "warning: the bytes of quota {} are not {effect}, because its keys are not mirrored\n",
            quota.escape_debug()
        ));
    }
    for of_key in quotas.quotas.chunk_by(|a, b| a.leftover_key == b.leftover_key) {
        if let [Quota { quota, leftover_key: Some(key), .. }, more @ ..] = of_key {
            let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
            print_error(&format!(
                "warning: a Forebay leader enforces quota {}{more} by the key {}, not by this gateway's policy; delete \
                 the key if no gateway or member has its policy any more\n",
                quota.escape_debug(),
                key.escape_debug()
            ));
        }
    }
    for Quota { quota, shadow_refused, .. } in &quotas.quotas {
        if let Some(writes @ 1..) = shadow_refused {
            print_error(&format!(
                "quota {} is in Shadow mode; writes that it would have refused: {writes}\n",
                quota.escape_debug()
            ));
        }
    }
    let mut table = Table::new(&["RULE", "PREFIX", "RESOURCE", "USED", "HARD", "%", "STATE"]);
    for budget in &quotas.budgets {
        let rule = quotas.quotas.iter().find(|quota| quota.quota == budget.quota);
        let percent = (budget.used * 100).checked_div(budget.hard).unwrap_or(100);
        let state = match rule {
            Some(rule) if rule.mode == "Shadow" => "SHADOW",
            _ if budget.used >= budget.hard => "FULL",
            Some(rule) if percent >= rule.warn_at_percent => "WARN",
            _ => "OK",
        };
        table.row([
            budget.quota.clone(),
            budget.prefix.clone(),
            budget.resource.clone(),
            budget.used.to_string(),
            budget.hard.to_string(),
            percent.to_string(),
            state.to_owned(),
        ]);
    }
    Ok(print(&if arguments.output == OutputFormat::Csv { table.csv() } else { table.to_string() }))
}
