//! Writes a board as the JSON that Grafana imports. Every Grafana since 7.4 reads this schema.

use serde_json::{Value, json};

use super::boards::{Board, Panel, PanelKind, Query, Row, Thresholds};

/// The width of a board, in Grafana's grid columns.
const COLUMNS: u64 = 24;
const ROW_HEIGHT: u64 = 1;
const STAT_HEIGHT: u64 = 4;
const GRAPH_HEIGHT: u64 = 8;

/// Replaces `{@}` in a query: it selects by the board's variables.
const SELECTOR: &str = r#"job=~"$job",instance=~"$instance""#;

/// Returns the whole board. `datasource` is the uid of the data source that is selected at first.
pub(super) fn json(board: &Board, datasource: Option<&str>) -> Value {
    let mut panels = Vec::new();
    let mut top = 0;
    for row in board.rows {
        place(row, &mut panels, &mut top);
    }
    json!({
        "uid": board.uid,
        "title": format!("Forebay / {}", board.title),
        "description": board.description,
        "tags": ["forebay", "etcd"],
        "editable": false,
        "graphTooltip": 1,
        "refresh": "30s",
        "schemaVersion": 39,
        "time": {"from": "now-1h", "to": "now"},
        "timezone": "browser",
        "links": [{
            "type": "dashboards", "tags": ["forebay"], "title": "Forebay", "asDropdown": true, "includeVars": true,
            "keepTime": true,
        }],
        "annotations": {"list": []},
        "templating": {"list": [
            data_source(datasource),
            variable("job", "label_values(process_start_time_seconds, job)"),
            variable("instance", r#"label_values(process_start_time_seconds{job=~"$job"}, instance)"#),
        ]},
        "panels": panels,
    })
}

fn data_source(chosen: Option<&str>) -> Value {
    let current = chosen.map_or_else(|| json!({}), |uid| json!({"text": uid, "value": uid}));
    json!({"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus", "current": current})
}

fn variable(name: &str, query: &str) -> Value {
    let label = format!("{}{}", name[..1].to_uppercase(), &name[1..]);
    json!({
        "name": name,
        "label": label,
        "type": "query",
        "datasource": {"type": "prometheus", "uid": "$datasource"},
        "query": query,
        "refresh": 2,
        "sort": 1,
        "multi": true,
        "includeAll": true,
        "allValue": ".+",
        "current": {"text": "All", "value": "$__all"},
    })
}

/// Adds a heading and its panels. Panels stand side by side if they fit.
fn place(row: &Row, panels: &mut Vec<Value>, top: &mut u64) {
    let at = |x: u64, y: u64, w: u64, h: u64| json!({"x": x, "y": y, "w": w, "h": h});
    panels.push(json!({
        "id": panels.len() + 1, "type": "row", "title": row.title, "collapsed": false, "panels": [],
        "gridPos": at(0, *top, COLUMNS, ROW_HEIGHT),
    }));
    *top += ROW_HEIGHT;
    let height = if row.panels.iter().all(|panel| panel.look == PanelKind::Stat) { STAT_HEIGHT } else { GRAPH_HEIGHT };
    let across = match row.panels.len() as u64 {
        count if height == STAT_HEIGHT => count,
        2 | 4 => 2,
        count => count.min(3),
    };
    let width = COLUMNS / across;
    for (number, panel) in row.panels.iter().enumerate() {
        let (line, column) = (number as u64 / across, number as u64 % across);
        let place = at(column * width, *top + line * height, width, height);
        panels.push(panel_json(panel, panels.len() + 1, &place));
    }
    *top += (row.panels.len() as u64).div_ceil(across) * height;
}

fn panel_json(panel: &Panel, id: usize, place: &Value) -> Value {
    let targets = panel.queries.iter().zip('A'..).map(|(Query { expr, legend }, reference)| {
        json!({
            "refId": reference.to_string(),
            "datasource": {"type": "prometheus", "uid": "$datasource"},
            "expr": expr.replace("{@", &format!("{{{SELECTOR}")),
            "legendFormat": legend,
            "instant": false,
            "range": true,
        })
    });
    let mut defaults = json!({"unit": panel.unit, "min": 0});
    let (kind, options) = match panel.look {
        PanelKind::Stat => {
            ("stat", json!({"reduceOptions": {"calcs": ["lastNotNull"], "fields": ""}, "graphMode": "area"}))
        }
        PanelKind::Lines | PanelKind::Stack => {
            let mode = if panel.look == PanelKind::Stack { "normal" } else { "none" };
            let fill = if panel.look == PanelKind::Stack { 30 } else { 8 };
            defaults["custom"] = json!({"stacking": {"mode": mode}, "fillOpacity": fill, "showPoints": "never"});
            let legend = json!({"displayMode": "table", "placement": "bottom", "calcs": ["lastNotNull", "max"]});
            ("timeseries", json!({"legend": legend, "tooltip": {"mode": "multi", "sort": "desc"}}))
        }
    };
    let steps = steps(panel.thresholds);
    if panel.thresholds != Thresholds::None {
        if panel.look == PanelKind::Stat {
            defaults["color"] = json!({"mode": "thresholds"});
        } else {
            defaults["custom"]["thresholdsStyle"] = json!({"mode": "dashed"});
        }
    }
    defaults["thresholds"] = json!({"mode": "absolute", "steps": steps});
    json!({
        "id": id,
        "type": kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": {"type": "prometheus", "uid": "$datasource"},
        "gridPos": place,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": targets.collect::<Vec<_>>(),
    })
}

/// Returns Grafana's steps: the colour from each value on. The first one has no value.
fn steps(thresholds: Thresholds) -> Value {
    let step = |color: &str, value: Option<f64>| json!({"color": color, "value": value});
    match thresholds {
        Thresholds::None => json!([step("blue", None)]),
        Thresholds::High { warn, bad } if warn == bad => json!([step("green", None), step("red", Some(bad))]),
        Thresholds::High { warn, bad } => {
            json!([step("green", None), step("orange", Some(warn)), step("red", Some(bad))])
        }
        Thresholds::Low { warn, good } if warn == good => json!([step("red", None), step("green", Some(good))]),
        Thresholds::Low { warn, good } => {
            json!([step("red", None), step("orange", Some(warn)), step("green", Some(good))])
        }
    }
}
