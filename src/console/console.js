// The console. All data comes from pages of the same port: /metrics, /health, /forebay/v1/ and the JSON API. Keys,
// values and client names are untrusted, so they are added to the page only as text nodes, never as markup.
import { policyEditor } from './editor.js';
import { changeLines, decoder, kubernetes, valueLines } from './values.js';

const EVERY_MS = 2000;
const KEPT = 300;
// The number of processes whose samples are kept.
const PROCESSES = 8;
// A refresh that takes longer is reported, so that old figures do not pass for current ones.
const LATE_MS = 8000;
// All paths are relative, so that a proxy may serve the port under any path.
const ROOT = '../';
// Table cells with more characters may be broken into lines.
const LONG = 28;
// The overview names the refusals of this many seconds.
const RECENT_SECONDS = 300;

// --- making elements -------------------------------------------------------------------------------------------------

function el(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes || {})) {
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat().filter(child => child !== undefined && child !== null && child !== false));
  return element;
}

function card(title, width, ...children) {
  return el('section', { class: width }, el('h2', {}, title), ...children);
}

function table(head, rows, empty) {
  if (!rows.length) return el('p', { class: 'soft' }, empty || 'nothing yet');
  const isNumber = value => typeof value === 'number' || value?.n !== undefined;
  const numeric = head.map((_, at) => rows.some(row => isNumber(row[at])) && rows.every(row => row[at] === '' || isNumber(row[at])));
  // On narrow screens, a row becomes a block, and each cell shows its column's name.
  const cell = (value, at) => {
    const text = value instanceof Node ? value : value?.text ?? (typeof value === 'number' ? count(value) : String(value));
    const isLong = (text.textContent ?? text).length > LONG;
    return el('td', { class: numeric[at] ? 'n' : isLong ? 'wrap' : '', 'data-name': at ? head[at] : undefined, hidden: text === '' && at > 0 }, text);
  };
  return el('div', { class: 'scroll', tabindex: 0, role: 'region', 'aria-label': head.join(', ') },
    el('table', { class: head.length === 2 && 'pairs' },
      el('thead', {}, el('tr', {}, head.map((name, at) => el('th', { scope: 'col', class: numeric[at] ? 'n' : '' }, name)))),
      el('tbody', {}, rows.map(row => el('tr', {}, row.map(cell))))));
}

function spark(values) {
  const svg = document.createElementNS('http://www.w3.org/2000/svg', 'svg');
  svg.setAttribute('class', 'spark');
  svg.setAttribute('viewBox', '0 0 100 30');
  svg.setAttribute('preserveAspectRatio', 'none');
  svg.setAttribute('aria-hidden', 'true');
  const shown = values.slice(-60);
  const top = Math.max(...shown, 1e-9);
  const step = 100 / Math.max(shown.length - 1, 1);
  const line = shown.map((value, at) => `${at ? 'L' : 'M'}${(at * step).toFixed(1)} ${(29 - value / top * 26).toFixed(1)}`).join('');
  for (const [name, shape] of [['area', `${line}V30H0Z`], ['line', line]]) {
    const path = document.createElementNS('http://www.w3.org/2000/svg', 'path');
    path.setAttribute('class', name);
    path.setAttribute('d', shape);
    svg.append(path);
  }
  return svg;
}

function figure(title, value, series, width = 'w3') {
  return card(title, width, el('div', { class: 'big' }, value), series && series.length > 1 ? spark(series) : null);
}

const number = (value, text) => ({ n: value, text });
/** A number that stands out unless it is zero. */
const alarming = value => number(value, el('span', { class: value > 0 && 'bad' }, count(value)));
const finite = value => (Number.isFinite(value) ? value : 0);

function bytes(value) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let unit = 0;
  for (value = finite(value); value >= 1024 && unit < 4; unit++) value /= 1024;
  return `${unit ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

function count(value) {
  value = finite(value);
  return value >= 100 || Number.isInteger(value) ? Math.round(value).toLocaleString('en') : value.toFixed(1);
}

function lasting(seconds) {
  if (!Number.isFinite(seconds)) return 'more than the buckets tell';
  if (seconds < 1) return `${(seconds * 1000).toFixed(1)} ms`;
  if (seconds < 90) return `${seconds.toFixed(1)} s`;
  return seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

function ago(unixSeconds) {
  const seconds = Math.max(0, Math.round(Date.now() / 1000 - unixSeconds));
  return `${seconds < 90 ? `${seconds} s` : lasting(seconds)} ago`;
}

const share = part => `${(finite(part) * 100).toFixed(part < 0.1 ? 1 : 0)} %`;

// --- what is known ---------------------------------------------------------------------------------------------------

const state = { samples: [], switchedAt: -Infinity, top: null, quota: null, policy: null, history: null, refusals: null, health: null, doctor: null, paused: false, error: null, budgets: new Map() };

function parseMetrics(text) {
  const page = new Map();
  for (const line of text.split('\n')) {
    if (!line || line[0] === '#') continue;
    const space = line.lastIndexOf(' ');
    const series = line.slice(0, space);
    const brace = series.indexOf('{');
    const name = brace < 0 ? series : series.slice(0, brace);
    const labels = {};
    if (brace >= 0) {
      for (const [, key, value] of series.slice(brace).matchAll(/([a-zA-Z_]+)="((?:[^"\\]|\\.)*)"/g)) {
        labels[key] = value.replace(/\\(.)/g, (_, c) => (c === 'n' ? '\n' : c));
      }
    }
    if (!page.has(name)) page.set(name, []);
    page.get(name).push([labels, Number(line.slice(space + 1))]);
  }
  return page;
}

class Sample {
  constructor(page, at) { this.page = page; this.at = at; }
  has(name) { return this.page.has(name); }
  sum(name, where = () => true) {
    return (this.page.get(name) || []).reduce((sum, [labels, value]) => (where(labels) ? sum + value : sum), 0);
  }
}

const now = () => state.samples[state.samples.length - 1];
const sum = (name, where) => (now() ? now().sum(name, where) : 0);

function rate(name, where, back = 5) {
  const to = now(), from = state.samples[Math.max(0, state.samples.length - 1 - back)];
  if (!to || from === to) return 0;
  return Math.max(0, to.sum(name, where) - from.sum(name, where)) / ((to.at - from.at) / 1000);
}

function rates(name, where) {
  const values = [];
  for (let at = 1; at < state.samples.length; at++) {
    const [from, to] = [state.samples[at - 1], state.samples[at]];
    values.push(Math.max(0, to.sum(name, where) - from.sum(name, where)) / ((to.at - from.at) / 1000));
  }
  return values;
}

const series = name => state.samples.map(sample => sample.sum(name));

function quantile(name, part, where = () => true) {
  const to = now(), from = state.samples[Math.max(0, state.samples.length - 30)];
  if (!to) return NaN;
  const buckets = new Map();
  for (const [sample, sign] of [[to, 1], ...(from === to ? [] : [[from, -1]])]) {
    for (const [labels, value] of sample.page.get(`${name}_bucket`) || []) {
      if (!where(labels)) continue;
      const bound = labels.le === '+Inf' ? Infinity : Number(labels.le);
      buckets.set(bound, (buckets.get(bound) || 0) + sign * value);
    }
  }
  const bounds = [...buckets].sort((a, b) => a[0] - b[0]);
  const total = bounds.length ? bounds[bounds.length - 1][1] : 0;
  if (total <= 0) return NaN;
  return bounds.find(([, n]) => n >= total * part)[0];
}

const shownTime = seconds => (Number.isNaN(seconds) ? 'none lately' : lasting(seconds));

// The operator's token, kept until the page is closed. Actions that change something are shown only with a token.
let adminToken = null;

function admin(path, options = {}) {
  return fetch(`${ROOT}forebay/v1/${path}`, adminToken ? { ...options, headers: { authorization: `Bearer ${adminToken}` } } : options);
}

async function get(path) {
  const response = await fetch(ROOT + path, { headers: { accept: 'application/json' } });
  if (!response.ok) throw Object.assign(new Error(`/${path}: ${response.status}`), { status: response.status });
  return response;
}

async function adminPage(page) {
  const response = await admin(page);
  state.isForbidden = response.status === 403;
  return response.ok ? response.json() : null;
}

// The samples of each process that has answered, because only counters of one process can be subtracted.
const samplesOf = new Map();

function addSample(process, sample) {
  const samples = samplesOf.get(process) ?? [];
  // A process that has ended does not come back, so this is a load balancer.
  if (samples.length && samples !== state.samples) state.switchedAt = sample.at;
  samplesOf.delete(process);
  samplesOf.set(process, samples);
  if (samplesOf.size > PROCESSES) samplesOf.delete(samplesOf.keys().next().value);
  samples.push(sample);
  if (samples.length > KEPT) samples.shift();
  state.samples = samples;
}

const areSeveral = () => now().at - state.switchedAt < RECENT_SECONDS * 1000;
const reachesAnyOne = () => (areSeveral() ? ' Several processes answer at this address, and this reaches only one of them. Open the console of each at its own address.' : '');

async function refresh() {
  try {
    const [[process, text], health, doctor] = await Promise.all([
      get('metrics').then(async response => [response.headers.get('forebay-process'), await response.text()]),
      fetch(`${ROOT}health`).then(async response => ({ ok: response.ok, ...(await response.json()) })).catch(() => null),
      admin('doctor').then(response => (response.ok ? response.json() : null)).catch(() => null),
    ]);
    addSample(process, new Sample(parseMetrics(text), Date.now()));
    state.health = health;
    state.doctor = doctor;
    // Only a gateway has these admin pages.
    if (isGateway()) {
      [state.top, state.quota, state.policy, state.history, state.refusals] = await Promise.all(['top', 'quota', 'policy', 'history', 'refusals'].map(adminPage));
      for (const budget of state.quota?.budgets || []) {
        const name = budgetName(budget);
        const seen = state.budgets.get(name) || [];
        seen.push([Date.now(), budget.used]);
        state.budgets.set(name, seen.slice(-KEPT));
      }
    }
    state.error = null;
  } catch (error) {
    state.error = error;
  }
}

// --- views -----------------------------------------------------------------------------------------------------------

// These metrics exist from the start, so the role is known before the first request of a client.
const isGateway = () => now()?.has('forebay_admission_seats');
const isMember = () => now()?.has('etcd_server_has_leader');

function strip() {
  if (state.error) return [pill('no answer', 'bad')];
  if (!now()) return [];
  const pills = [state.health?.health === 'true' ? verdict() : pill(state.health?.reason || 'not healthy', 'bad')];
  if (areSeveral()) pills.push(pill('several processes answer at this address: open each at its own', 'warn'));
  if (isMember()) pills.push(sum('etcd_server_has_leader') ? pill(sum('etcd_server_is_leader') ? 'leads' : 'follows a leader', 'good') : pill('no leader', 'bad'));
  if (isMember() && sum('etcd_server_quota_backend_bytes') > 0) {
    const used = sum('etcd_mvcc_db_total_size_in_bytes') / sum('etcd_server_quota_backend_bytes');
    pills.push(pill(`space ${share(used)}`, used > 0.95 ? 'bad' : used > 0.8 ? 'warn' : ''));
  }
  if (isMirroring()) {
    pills.push(sum('forebay_mirror_serving') ? pill('mirror serves', 'good') : pill('no mirror', 'warn'));
  }
  if (isGateway()) pills.push(pill(`load ${bytes(rate('forebay_admission_load_bytes_total'))}/s`));
  const refused = rate('forebay_admission_refused_total');
  if (refused > 0) pills.push(pill(`refused ${count(refused)}/s`, 'warn'));
  return pills;
}

/** Returns the judgement of `forebay doctor` on this process and its cluster, in a few words. */
function verdict() {
  const findings = state.doctor?.findings;
  if (!findings) return pill('serves clients');
  const failures = findings.filter(finding => finding.verdict === 'FAIL').length, warnings = findings.length - failures;
  const some = (number, word) => `${number} ${word}${number === 1 ? '' : 's'}`;
  if (failures) return pill(some(failures, 'failure'), 'bad');
  return warnings ? pill(some(warnings, 'warning'), 'warn') : pill('everything is fine', 'good');
}

const isMirroring = () => sum('forebay_mirror_enabled') > 0;
const pill = (text, tone = '') => el('span', { class: `pill ${tone}` }, text);

function overview() {
  const unary = labels => labels.grpc_type === 'unary';
  const bad = labels => !['OK', 'Canceled', 'NotFound', 'InvalidArgument', 'OutOfRange'].includes(labels.grpc_code);
  return [
    problems(),
    isGateway() ? card('Load by client in the last hour', '', loadChart()) : null,
    figure('Requests', `${count(rate('grpc_server_started_total'))}/s`, rates('grpc_server_started_total')),
    figure('Failed', `${count(rate('grpc_server_handled_total', bad))}/s`, rates('grpc_server_handled_total', bad)),
    figure('99 % of unary calls within', shownTime(quantile('grpc_server_handling_seconds', 0.99, unary))),
    figure('Memory', bytes(sum('process_resident_memory_bytes')), series('process_resident_memory_bytes')),
    card('Load map: clients × prefixes', 'w8', heatMap()),
    card('Calls', 'w4', methods()),
  ].filter(part => part);
}

// The view with the details of each check of `forebay doctor`. All others are about members.
const DETAILS = { mirror: 'watches', quotas: 'policy', policy: 'policy', load: 'clients', latency: 'clients' };

/** Lists current problems, the worst first, each with a link to its details and a command that helps. */
function problems() {
  const doctor = state.doctor;
  if (!doctor) return card('Current problems', '', el('p', { class: 'soft' }, state.isForbidden ? 'not known without the admin token' : 'not known: this port does not report them'));
  const refused = recentRefusals();
  if (!doctor.findings.length && !refused.length) return el('section', { class: 'fine' }, el('span', { class: 'good' }, 'Everything is fine.'), ' ', el('span', { class: 'soft' }, 'No member is down, and space, quotas, mirror and backups raise no concern.'));
  const items = isFailure => doctor.findings.filter(finding => (finding.verdict === 'FAIL') === isFailure).map(finding => problem(finding, true));
  return problemCard('Current problems', doctor.findings, [...items(true), ...refused, ...items(false)]);
}

const detailsOf = finding => DETAILS[finding.check] || 'storage';

function problemCard(title, findings, items) {
  return card(title, findings.some(finding => finding.verdict === 'FAIL') ? 'problems failing' : 'problems', el('ul', {}, items));
}

/** The URL for commands. The console may be open at another one than the process knows. Commands cannot use a proxy's path. */
const ownUrl = () => (location.pathname.startsWith('/console/') || !state.doctor ? location.origin : state.doctor.url);

function problem(finding, isLinked) {
  const [view, title] = VIEWS.find(([name]) => name === detailsOf(finding));
  const command = finding.next?.replace(/https?:\/\/[^\s,/'"]+/g, url => url === state.doctor.url ? ownUrl() : url);
  return el('li', {}, el('span', { class: finding.verdict === 'FAIL' ? 'bad' : 'warn' }, finding.verdict === 'FAIL' ? 'Failure' : 'Warning'), ` ${finding.check}: ${finding.evidence}. `,
    isLinked && el('a', { href: `#${view}` }, title), command ? el('pre', { tabindex: 0, title: 'Run this to see more' }, command) : null);
}

/** Repeats the problems that link to a view at its top, so that a link never leads to a page where all looks well. */
function problemsOf(view) {
  const findings = (state.doctor?.findings || []).filter(finding => detailsOf(finding) === view);
  return findings.length ? [problemCard('Problems', findings, findings.map(finding => problem(finding, false)))] : [];
}

/** Names the clients with the most refusals, of those that were refused in the last minutes. */
function recentRefusals() {
  const rows = (state.refusals?.refusals || []).filter(row => Date.now() / 1000 - row.lastUnixSeconds < RECENT_SECONDS);
  return rows.sort((a, b) => b.refused - a.refused).slice(0, 3).map(row => el('li', {}, el('span', { class: 'warn' }, 'Refused'),
    ` ${row.client}: ${count(row.refused)} ${row.refused === 1 ? 'request' : 'requests'} by ${row.rule}, the last ${ago(row.lastUnixSeconds)}. `, el('a', { href: '#refusals' }, 'Refusals')));
}

const SVG = 'http://www.w3.org/2000/svg';

/** Draws the load of the heaviest clients as stacked areas. The gateway remembers an hour, so a reload loses nothing. */
function loadChart() {
  const history = state.history;
  if (!history) return el('p', { class: 'soft' }, needsGateway());
  const series = [...history.clients.map(({ client, loadBytesPerSecond }) => [client, loadBytesPerSecond]), ['all others', history.otherLoadBytesPerSecond]];
  // The axis is shorter after a start, so that the first minutes can be seen.
  const length = history.refused.length, minutes = [4, 20].find(span => length * history.stepSeconds <= 60 * span) ?? 60;
  const points = 60 * minutes / history.stepSeconds;
  if (length < 2) return el('p', { class: 'soft' }, 'the chart begins after half a minute');
  const totals = history.refused.map((_, at) => series.reduce((sum, [, load]) => sum + load[at], 0));
  const top = Math.max(...totals, 1);
  const x = at => (1000 * (points - length + at) / (points - 1)).toFixed(1), y = value => (200 - 195 * value / top).toFixed(1);
  const svg = document.createElementNS(SVG, 'svg');
  for (const [name, value] of [['class', 'chart'], ['viewBox', '0 0 1000 206'], ['preserveAspectRatio', 'none'], ['role', 'img'], ['aria-label', `load by client; the highest was ${bytes(top)}/s`]]) svg.setAttribute(name, value);
  const path = (kind, shape) => {
    const element = document.createElementNS(SVG, 'path');
    element.setAttribute('class', kind);
    element.setAttribute('d', shape);
    svg.append(element);
  };
  let below = totals.map(() => 0);
  series.forEach(([, load], index) => {
    const above = below.map((value, at) => value + load[at]);
    const line = above.map((value, at) => `${x(at)} ${y(value)}`), back = below.map((value, at) => `${x(at)} ${y(value)}`).reverse();
    path(`s${index === series.length - 1 ? 'x' : index}`, `M${line.join('L')}L${back.join('L')}Z`);
    below = above;
  });
  path('refused', history.refused.map((refused, at) => (refused ? `M${x(at)} 203h${-1000 / (points - 1)}` : '')).join('') || 'M0 0');
  const sum = load => load.reduce((all, value) => all + value, 0);
  return el('div', {},
    el('div', { class: 'axis soft' }, el('span', {}, `${bytes(top)}/s`), history.refused.some(refused => refused) ? el('a', { href: '#refusals', class: 'bad' }, 'red: requests were refused') : null),
    svg,
    el('div', { class: 'axis soft' }, [4, 3, 2, 1, 0].map(part => el('span', {}, part ? `${minutes * part / 4} min${part === 4 ? ' ago' : ''}` : 'now'))),
    el('ul', { class: 'legend' }, series.map(([name, load], index) => (sum(load) ? el('li', {}, el('i', { class: `s${index === series.length - 1 ? 'x' : index}` }), `${name} `, el('span', { class: 'soft' }, `${bytes(load[length - 1])}/s now, at most ${bytes(Math.max(...load))}/s`)) : null))));
}

function methods() {
  const rows = [...new Set((now().page.get('grpc_server_started_total') || []).map(([labels]) => labels.grpc_method))]
    .map(method => [method, rate('grpc_server_started_total', own => own.grpc_method === method)])
    .filter(([, value]) => value > 0).sort((a, b) => b[1] - a[1]).slice(0, 12);
  return table(['METHOD', 'REQ/s'], rows.map(([name, value]) => [name, number(value, count(value))]), 'no calls lately');
}

/** Lets a key be broken into lines behind its slashes. */
const breakable = key => key.split(/(?<=.\/)/).flatMap(part => [part, el('wbr')]);

function heatMap() {
  const rows = state.top?.rows || [];
  if (!rows.length) return el('p', { class: 'soft' }, state.top ? 'no requests in the last seconds' : needsGateway());
  const total = (key) => {
    const sums = new Map();
    for (const row of rows) sums.set(row[key], (sums.get(row[key]) || 0) + row.loadBytesPerSecond);
    return [...sums].sort((a, b) => b[1] - a[1]).map(([name]) => name);
  };
  const [clients, prefixes] = [total('client').slice(0, 12), total('prefix').slice(0, 6)];
  const load = (client, prefix) => rows.filter(row => row.client === client && row.prefix === prefix).reduce((all, row) => all + row.loadBytesPerSecond, 0);
  const top = Math.max(...clients.map(client => Math.max(...prefixes.map(prefix => load(client, prefix)))), 1);
  const cell = (value, prefix) => {
    const td = el('td', { class: 'n', 'data-name': prefix || '(none)', hidden: !value }, value ? `${bytes(value)}/s` : '');
    // Content-Security-Policy allows styles that are set by script. The square root makes small loads visible.
    td.style.backgroundColor = value ? `rgba(var(--heat), ${(0.08 + 0.32 * Math.sqrt(value / top)).toFixed(2)})` : '';
    return td;
  };
  return el('div', { class: 'scroll', tabindex: 0, role: 'region', 'aria-label': 'load map' }, el('table', { class: 'map' },
    el('thead', {}, el('tr', {}, el('th', { scope: 'col' }, 'CLIENT'), prefixes.map(prefix => el('th', { scope: 'col', class: 'n' }, breakable(prefix || '(none)'))))),
    el('tbody', {}, clients.map(client => el('tr', {}, el('th', { scope: 'row' }, client), prefixes.map(prefix => cell(load(client, prefix), prefix)))))));
}

function needsGateway() {
  if (!isGateway()) return 'a member does not record its clients: open the console of a gateway';
  if (!state.isForbidden) return 'nothing yet';
  return el('span', {}, 'This view needs the admin token (--admin-token-file). A gateway without one shows it only on its own machine.', tokenForm('Show'));
}

function tokenForm(label) {
  const form = el('form', { class: 'row', onsubmit: async event => {
    event.preventDefault();
    adminToken = new FormData(form).get('token');
    const accepted = await admin('top');
    if (!accepted.ok) { adminToken = null; form.append(el('span', { class: 'bad', role: 'alert' }, accepted.status === 403 ? 'That is not the token.' : `The token could not be checked: ${accepted.status}`)); return; }
    $('dialog').close();
    await refresh();
    draw(true);
  } }, el('label', {}, 'admin token', el('input', { name: 'token', type: 'password', autocomplete: 'off', required: true })), el('button', {}, label));
  return form;
}

/** Asks for confirmation, runs an action, and shows its result. */
function act(title, warning, doing) {
  const said = el('p', { role: 'status' });
  const go = el('button', { class: 'danger', onclick: async () => {
    go.disabled = true;
    try { said.textContent = (await doing()) || 'Done.'; said.className = 'good'; } catch (error) { said.textContent = error.message; said.className = 'bad'; }
    await refresh();
    draw(true);
  } }, title);
  dialog(title, el('p', {}, warning), go, said);
}

function changeMode(rule) {
  const mode = rule.mode === 'Enforce' ? 'Shadow' : 'Enforce';
  const effect = mode === 'Enforce' ? `${rule.name} holds requests to its limits from now on` : `${rule.name} only counts from now on`;
  const instead = mode === 'Shadow' ? ' The next rule that matches a request then handles it, and its limits may be lower.' : '';
  act(mode === 'Enforce' ? 'Enforce this rule' : 'Only count', `${effect}, on this gateway, until its policy file changes or it restarts.${instead}${reachesAnyOne()}`, async () => {
    const response = await admin(`policy/mode?${new URLSearchParams({ rule: rule.name, mode })}`, { method: 'POST' });
    if (!response.ok) throw new Error(await response.text());
    return `${rule.name}: ${mode}`;
  });
}

function filterBox(name, draw) {
  return el('label', { class: 'row' }, 'filter', el('input', {
    id: 'filter', type: 'search', value: filters[name] || '', autocomplete: 'off', oninput: event => { filters[name] = event.target.value; draw(); },
  }));
}
const filters = {};

function clients() {
  const list = el('div', {});
  const draw = () => {
    const wanted = (filters.clients || '').toLowerCase();
    const rows = (state.top?.rows || []).filter(row => `${row.client} ${row.prefix} ${row.rpc}`.toLowerCase().includes(wanted))
      .sort((a, b) => b.loadBytesPerSecond - a.loadBytesPerSecond).slice(0, 100);
    const per = (a, b) => (b ? a / b : 0);
    const micros = value => (value === null ? '' : number(value, lasting(value / 1e6)));
    list.replaceChildren(state.top ? table(
      ['CLIENT', 'LOAD/s', 'REQ/s', 'REFUSED', 'PREFIX', 'RPC', 'OBJ/req', 'B/obj', 'p50', 'p99', 'QUEUED', ''],
      rows.map(row => [row.client, number(0, `${bytes(row.loadBytesPerSecond)}`),
        number(row.requestsPerSecond, count(row.requestsPerSecond)), alarming(row.refused), row.prefix, row.rpc, number(0, count(per(row.objects, row.requests))),
        number(0, bytes(per(row.bytes, row.objects || row.requests))), micros(row.p50Micros), micros(row.p99Micros), row.queued,
        el('button', { class: 'link', onclick: () => draft(row) }, 'draft rule')]), 'no clients in the last seconds') : el('p', { class: 'soft' }, needsGateway()));
  };
  draw();
  return [card('Clients: requests × objects × size = load, over the last ten seconds', '', filterBox('clients', draw), list)];
}

/** Shows a rule for one client, prefix and method. The gateway writes and checks it. */
async function draft({ client, prefix, rpc }) {
  const response = await admin(`draft?${new URLSearchParams({ client, prefix, rpc })}`);
  if (!response.ok) return dialog('No rule for this traffic', el('p', {}, await response.text()));
  const { rule, file } = await response.json();
  dialog(`A rule for ${rpc} of ${client}`,
    el('p', {}, `Add it under flowRules of the policy file. ${prefix ? 'It matches nothing else' : `This traffic has no prefix, so the rule matches every ${rpc} of this client`}. It only counts until you change its mode to Enforce.`), el('pre', { tabindex: 0 }, rule),
    el('details', {}, el('summary', {}, 'There is no policy file yet'), el('p', {}, 'Save this as policy.yaml, and start the gateway with --policy policy.yaml.'), el('pre', { tabindex: 0 }, file)));
}

/** Lists who was refused in the last hour, by which rule, and why. */
function refusals() {
  const rows = state.refusals?.refusals || [];
  const totals = (now().page.get('forebay_admission_refused_total') || []).filter(([, value]) => value > 0).sort((a, b) => b[1] - a[1]);
  return [
    card('Refused in the last hour', '', table(['CLIENT', 'REFUSED', 'RULE OR QUOTA', 'REASON', 'LAST', 'FIRST', 'RPC', 'PREFIX', 'RETRY AFTER', 'ERROR', ''],
      rows.map(row => [row.client, alarming(row.refused), row.rule, row.reason, ago(row.lastUnixSeconds), ago(row.firstUnixSeconds), row.rpc, row.prefix,
        row.retryAfterMillis === null ? 'waiting does not help' : lasting(row.retryAfterMillis / 1000), row.error,
        el('button', { class: 'link', onclick: () => explainRefusal(row) }, 'what now?')]), state.refusals ? 'no request was refused' : needsGateway())),
    card('Refused since the start, by rule', 'w6', table(['RULE OR QUOTA', 'REASON', 'REFUSED', 'NOW/s'], totals.map(([{ rule, reason }, value]) => [rule, reason, value,
      number(0, count(rate('forebay_admission_refused_total', labels => labels.rule === rule && labels.reason === reason)))]), isGateway() ? 'no request was refused' : needsGateway())),
    card('What rules that only count would refuse', 'w6', table(['RULE', 'REASON', 'WOULD REFUSE'], (now().page.get('forebay_admission_shadow_refused_total') || [])
      .filter(([, value]) => value > 0).map(([{ rule, reason }, value]) => [rule, reason, value]), isGateway() ? 'no rule that only counts would refuse anybody' : needsGateway())),
  ];
}

function explainRefusal(row) {
  const word = text => `'${text.replaceAll("'", "'\\''")}'`;
  dialog(`${row.client} was refused`,
    el('p', {}, `${row.rule} refused ${count(row.refused)} requests (${row.reason}). The client was told: ${row.error}`),
    el('p', {}, 'See what the client asks for:'), el('pre', { tabindex: 0 }, `forebay tap --endpoint ${ownUrl().replace(/^https?:\/\//, '')} --client ${word(row.client)}`),
    el('p', {}, 'To let it pass, raise the limit of the rule or quota in the policy file. The gateway reads the file again at once. ', el('a', { href: '#policy', onclick: () => $('dialog').close() }, 'Rules and quotas'), ' · ',
      el('a', { href: '#editor', onclick: () => $('dialog').close() }, 'Try a change')));
}

const budgetName = budget => `${budget.quota} ${budget.prefix} ${budget.resource}`;

function timeToFull(budget) {
  const seen = state.budgets.get(budgetName(budget)) || [];
  if (budget.used >= budget.hard) return 'full';
  if (seen.length < 2) return '';
  const [[t0, u0], [t1, u1]] = [seen[0], seen[seen.length - 1]];
  const pace = (u1 - u0) / ((t1 - t0) / 1000);
  return pace > 0 ? `in ${lasting((budget.hard - u1) / pace)}` : 'not at this pace';
}

function meter(part, warnAt = 0.8) {
  const tone = part >= 1 ? 'bad' : part >= warnAt ? 'warn' : '';
  const bar = el('i', { class: tone });
  bar.style.width = `${Math.min(100, part * 100)}%`;
  return el('div', { class: 'meter', role: 'meter', 'aria-valuenow': Math.round(part * 100), 'aria-valuemin': 0, 'aria-valuemax': 100, 'aria-label': 'used' }, bar);
}

function policy() {
  const warn = new Map((state.quota?.quotas || []).map(quota => [quota.quota, quota.warnAtPercent / 100]));
  const budgets = (state.quota?.budgets || []).sort((a, b) => b.used / b.hard - a.used / a.hard).slice(0, 50);
  // The operator's own rules come first, because only they can be changed.
  const rules = (state.policy?.rules || []).toSorted((a, b) => a.builtIn - b.builtIn);
  const amount = (budget, value) => (/bytes/i.test(budget.resource) ? number(value, bytes(value)) : value);
  const unused = [...warn.keys()].filter(name => !state.quota.budgets.some(budget => budget.quota === name));
  const modes = new Map((state.quota?.quotas || []).map(quota => [quota.quota, quota.leftoverKey ? `${quota.mode}, by the key ${quota.leftoverKey}` : quota.mode]));
  const quotas = table(['QUOTA', 'MODE', 'PREFIX', 'USED', 'HARD', 'RESOURCE', '', 'FULL'],
    budgets.map(budget => [budget.quota, modes.get(budget.quota) ?? '', budget.prefix, amount(budget, budget.used), amount(budget, budget.hard), budget.resource, meter(budget.used / Math.max(budget.hard, 1), warn.get(budget.quota)), timeToFull(budget)]),
    state.quota ? 'the policy has no quotas' : needsGateway());
  return [
    card('Quotas', '', Boolean(state.quota?.countError) && el('p', { class: 'bad' }, `Rows may be outdated or missing, because the gateway could not count: ${state.quota.countError}`),
      (budgets.length > 0 || !unused.length) && quotas, unused.length > 0 && el('p', { class: 'soft' }, `Nothing is counted yet for ${unused.join(', ')}.`)),
    card(`Rules of ${state.policy?.name ?? 'the policy'}`, 'w8', state.policy && !state.policy.current ? el('p', { class: 'bad' }, 'The policy file cannot be used; the last good one is in force.') : null,
      table(['RULE', 'MODE', 'LEVEL', 'LET IN', 'REFUSED', 'WOULD REFUSE', ...(adminToken ? [''] : [])], rules.map(rule => [rule.builtIn ? `${rule.name} (built in)` : rule.name, rule.mode, rule.level, rule.admitted, alarming(rule.refused), rule.shadowRefused,
        ...(adminToken ? [rule.builtIn ? '' : el('button', { class: 'link', onclick: () => changeMode(rule) }, rule.mode === 'Enforce' ? 'only count' : 'enforce')] : [])]), needsGateway())),
    card('Priority levels', 'w4', table(['LEVEL', 'SEATS', 'NOMINAL', 'WAITING'], (state.policy?.levels || []).map(level => [level.name + (level.exempt && level.name !== 'exempt' ? ' (exempt)' : ''), level.seats, level.nominalSeats, level.waiting]), needsGateway())),
    card('What would happen to a request?', '', isGateway() ? dryRun() : el('p', { class: 'soft' }, needsGateway())),
  ];
}

const asked = { client: 'ip=127.0.0.1', rpc: 'Range', key: '/registry/pods/', objects: '', answer: '' };

function dryRun() {
  const out = el('pre', { id: 'dry-run', tabindex: 0 }, asked.answer);
  const field = (name, label) => el('label', {}, label, el('input', { name, value: asked[name], size: name === 'key' ? 18 : 12, oninput: event => { asked[name] = event.target.value; } }));
  const ask = async event => {
    event.preventDefault();
    const response = await admin(`explain?${new URLSearchParams({ client: asked.client, rpc: asked.rpc, key: asked.key, objects: asked.objects, prefix: 'true' })}`);
    out.textContent = asked.answer = await response.text();
  };
  return [
    el('form', { class: 'row', onsubmit: ask }, field('client', 'client'), field('rpc', 'rpc'), field('key', 'prefix'), field('objects', 'objects'), el('button', {}, 'Explain')),
    out,
  ];
}

// The editor is made once, so that its text stays while the operator looks at other views.
let openEditor = null;

function editor() {
  if (!state.policy) return [card('Policy editor', '', el('p', { class: 'soft' }, needsGateway()))];
  openEditor ??= policyEditor({ el, card, table, lasting, admin });
  return openEditor();
}

function watches() {
  const served = name => labels => labels.served === name;
  const all = rate('forebay_mirror_requests_total');
  const reasons = Object.entries({
    hit: 'by the mirror', absent: 'upstream: no mirror', uncovered: 'upstream: keys not mirrored', lagging: 'upstream: mirror lags',
    window: 'upstream: revision too old', unvouched: 'upstream: permission not confirmed', unavailable: 'error: upstream unavailable',
  });
  const ratio = sum('forebay_mirror_watchers') / Math.max(1, sum('forebay_mirror_upstream_watches'));
  const mirror = isMirroring() ? [
    figure('Client watches', count(sum('forebay_mirror_watchers')), series('forebay_mirror_watchers')),
    figure('Upstream watches', count(sum('forebay_mirror_upstream_watches')), series('forebay_mirror_upstream_watches')),
    figure('Clients for each upstream watch', count(ratio)),
    figure('Behind by', `${count(sum('forebay_mirror_lag_revisions'))} revisions`, series('forebay_mirror_lag_revisions')),
    card('Reads and watches by how they were answered', 'w6', table(['ANSWERED', '/s', 'SHARE'], reasons.map(([name, text]) => [text, number(0, count(rate('forebay_mirror_requests_total', served(name)))), number(0, share(all ? rate('forebay_mirror_requests_total', served(name)) / all : 0))]))),
    card('The mirror', 'w6', table(['', ''], [
      ['serves', sum('forebay_mirror_serving') ? 'yes' : 'no'], ['memory', bytes(sum('forebay_mirror_bytes'))],
      ['file', sum('forebay_mirror_file_bytes') ? bytes(sum('forebay_mirror_file_bytes')) : 'none'],
      ['behind for', lasting(sum('forebay_mirror_lag_seconds'))],
      ['99 % of freshness rounds within', shownTime(quantile('forebay_mirror_freshness_seconds', 0.99))],
      ['reads for each round', count(rate('forebay_mirror_freshness_waits_total') / Math.max(1e-9, rate('forebay_mirror_freshness_rounds_total')))],
      ['built anew', count(sum('forebay_mirror_rebuilds_total'))], ['pages that differed in audits', count(sum('forebay_mirror_audits_total', labels => labels.outcome === 'different'))],
    ])),
  ] : [];
  if (!isMirroring() && !isMember()) return [card('The mirror', '', el('p', { class: 'soft' }, 'This gateway has no mirror. It forwards all reads and watches.'))];
  return [...mirror, ...(isMember() ? [
    figure('Watchers at this member', count(sum('etcd_debugging_mvcc_watcher_total')), series('etcd_debugging_mvcc_watcher_total'), 'w4'),
    figure('Slow watchers', count(sum('etcd_debugging_mvcc_slow_watcher_total')), series('etcd_debugging_mvcc_slow_watcher_total'), 'w4'),
    figure('Events', `${count(rate('etcd_debugging_mvcc_events_total'))}/s`, rates('etcd_debugging_mvcc_events_total'), 'w4'),
  ] : [])];
}

function storage() {
  const endpoints = new Map();
  for (const [labels, value] of now().page.get('forebay_gateway_upstream_connections') || []) endpoints.set(labels.endpoint, value);
  const upstream = endpoints.size ? [card('Upstream', '', table(['MEMBER', 'STATE', 'CONNECTIONS', 'ANSWERED/s', 'FAILED/s', 'ABANDONED/s', 'p99'], [...endpoints].map(([name, open]) => {
    const calls = (...outcomes) => number(0, count(rate('forebay_gateway_upstream_requests_total', labels => labels.endpoint === name && outcomes.includes(labels.outcome))));
    return [name, open ? el('span', { class: 'good' }, 'connected') : el('span', { class: 'bad' }, 'down'), open, calls('answered'), calls('unsent', 'refused', 'broken'), calls('abandoned'),
      number(0, shownTime(quantile('forebay_gateway_upstream_response_seconds', 0.99, labels => labels.endpoint === name)))];
  })))] : [];
  if (!isMember()) return upstream;
  const [size, used, quota] = ['etcd_mvcc_db_total_size_in_bytes', 'etcd_mvcc_db_total_size_in_use_in_bytes', 'etcd_server_quota_backend_bytes'].map(name => sum(name));
  return [
    card('Database', 'w6', el('div', { class: 'row' }, el('span', { class: 'big' }, bytes(size)), el('span', { class: 'soft' }, `${quota > 0 ? `of ${bytes(quota)}` : 'without a quota'}, ${bytes(used)} in use`)), meter(quota > 0 ? size / quota : 0),
      el('p', {}, `${count(sum('etcd_debugging_mvcc_keys_total'))} keys, ${count(sum('etcd_debugging_mvcc_current_revision') - Math.max(0, sum('etcd_debugging_mvcc_compact_revision')))} revisions since the last compaction`)),
    card('Disk', 'w6', table(['', ''], [
      ['99 % of WAL fsyncs within', shownTime(quantile('etcd_disk_wal_fsync_duration_seconds', 0.99))],
      ['99 % of backend commits within', shownTime(quantile('etcd_disk_backend_commit_duration_seconds', 0.99))],
      ['WAL written', `${bytes(rate('etcd_disk_wal_write_bytes_total'))}/s`],
    ])),
    ...(adminToken ? [maintenance()] : []),
    figure('Proposals', `${count(rate('etcd_server_proposals_committed_total'))}/s`, rates('etcd_server_proposals_committed_total')),
    figure('Waiting', count(sum('etcd_server_proposals_pending')), series('etcd_server_proposals_pending')),
    figure('Leader changes', count(sum('etcd_server_leader_changes_seen_total'))),
    figure('Peers, 99 % of round trips', shownTime(quantile('etcd_network_peer_round_trip_time_seconds', 0.99))),
    ...upstream,
  ];
}

/** Maintenance actions of etcdctl. They need etcd's own permissions: with auth, the operator logs in under Keys. */
function maintenance() {
  const revision = sum('etcd_debugging_mvcc_current_revision');
  return card('Maintenance of this member', '', el('div', { class: 'row' },
    el('button', { onclick: () => act('Compact', `The history before revision ${revision} is forgotten: reads and watches from there fail. Kubernetes compacts by itself.`,
      async () => { await call('kv/compaction', { revision: String(revision), physical: true }); return `compacted at ${revision}`; }) }, 'Compact'),
    el('button', { onclick: () => act('Defragment', `The db file is written anew. This member may answer slowly meanwhile.${reachesAnyOne()}`,
      async () => { await call('maintenance/defragment', {}); return `now ${bytes(Number((await call('maintenance/status', {})).dbSize))}`; }) }, 'Defragment'),
    el('button', { onclick: () => act('Disarm alarms', 'Writes are taken again. Make space first: compact and defragment. The alarm CORRUPT stays: repair that member with forebay utl heal.',
      async () => { const { alarms = [] } = await call('maintenance/alarm', { action: 'GET' }); const full = alarms.filter(({ alarm }) => alarm === 'NOSPACE'); for (const { memberID, alarm } of full) await call('maintenance/alarm', { action: 'DEACTIVATE', memberID, alarm }); return `${full.length} disarmed`; }) }, 'Disarm alarms')));
}

// --- keys ------------------------------------------------------------------------------------------------------------

const encoder = new TextEncoder();
const toBase64 = data => btoa(Array.from(data, byte => String.fromCharCode(byte)).join(''));
const fromBase64 = text => Uint8Array.from(atob(text || ''), c => c.charCodeAt(0));

/** Converts bytes to text. Data that is not text becomes \x escapes, which `toBytes` can read. */
function shown(data) {
  try {
    const text = decoder.decode(data);
    if (!/[\x00-\x1f\x7f\\\ufeff]/.test(text)) return text;
  } catch { /* no text */ }
  return Array.from(data, byte => (byte > 0x1f && byte < 0x7f && byte !== 0x5c ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, '0')}`)).join('');
}

function toBytes(text) {
  const parts = text.split(/(\\x[0-9a-f]{2})/);
  return Uint8Array.from(parts.flatMap(part => (/^\\x[0-9a-f]{2}$/.test(part) ? [parseInt(part.slice(2), 16)] : [...encoder.encode(part)])));
}

/** Returns the range end for a prefix. A zero byte means that the range has no upper limit. */
function behind(prefix) {
  for (let at = prefix.length - 1; at >= 0; at--) {
    if (prefix[at] < 0xff) return Uint8Array.from([...prefix.slice(0, at), prefix[at] + 1]);
  }
  return new Uint8Array([0]);
}

let token = null;

async function call(method, body) {
  const headers = { 'content-type': 'application/json' };
  if (token) headers.authorization = token;
  const response = await fetch(`${ROOT}v3/${method}`, { method: 'POST', headers, body: JSON.stringify(body) });
  const text = await response.text();
  if (response.status === 404) throw new Error('this port has no JSON API: it is no client port, or the member has --enable-grpc-gateway=false');
  let answer;
  try { answer = JSON.parse(text); } catch { throw new Error(text.slice(0, 200)); }
  if (!response.ok) throw new Error(answer.error || answer.message);
  return answer;
}

const FOLDERS = 200;
const view = { prefix: '', key: null, versions: [], failure: null, against: null };

/**
 * Returns a row for each folder under a prefix, from the key `from` on. It skips the keys within folders, and gives up
 * when `isWanted` returns false. `next` is the first key that has no row.
 */
async function listing(prefix, from, isWanted) {
  const start = toBytes(prefix), end = prefix ? behind(start) : new Uint8Array([0]);
  let cursor = from ?? (start.length ? start : new Uint8Array([0]));
  const rows = [];
  let limit = 1, total = null;
  while (isWanted()) {
    const answer = await call('kv/range', { key: toBase64(cursor), range_end: toBase64(end), limit: String(limit), keys_only: true });
    const remaining = Number(answer.count || 0), before = rows.length;
    total ??= remaining;
    for (const [at, kv] of (answer.kvs || []).entries()) {
      const key = fromBase64(kv.key), slash = key.indexOf(0x2f, Math.max(start.length, 1));
      const isFolder = slash >= 0 && slash < key.length - 1;
      const name = shown(isFolder ? key.slice(0, slash + 1) : key), last = rows.at(-1);
      if (last?.isFolder && last.name === name) continue;
      // A row counts all keys from its first one on, until the next row takes its own away.
      if (last) last.count -= remaining - at;
      if (rows.length === FOLDERS) return { rows, total, next: key };
      rows.push({ name, isFolder, count: remaining - at });
      cursor = isFolder ? behind(key.slice(0, slash + 1)) : Uint8Array.from([...key, 0]);
    }
    if (!answer.more || rows.length === before) break;
    // etcd counts all remaining keys for each request. So requests grow while their keys give new rows.
    limit = Math.min(4 * (rows.length - before), FOLDERS + 1 - rows.length);
  }
  return { rows, total };
}

/** Returns up to 20 versions of a key, newest first. It stops at compacted revisions, or with a `failure`. */
async function versionsOf(key) {
  const versions = [];
  let revision;
  while (versions.length < 20) {
    let answer;
    try {
      answer = await call('kv/range', { key: toBase64(toBytes(key)), ...(revision ? { revision: String(revision) } : {}) });
    } catch (error) {
      if (!versions.length) throw error;
      return { versions, failure: /compacted/.test(error.message) ? null : error.message };
    }
    const kv = answer.kvs?.[0];
    if (!kv) break;
    versions.push(kv);
    if (Number(kv.version) <= 1) break;
    revision = BigInt(kv.mod_revision) - 1n;
  }
  return { versions, failure: null };
}

function keys() {
  const list = el('div', { id: 'listing' }, el('p', { class: 'soft' }, 'reading'));
  const detail = el('div', { id: 'detail' }, el('p', { class: 'soft' }, 'choose a key'));
  const fail = (place, error) => place.replaceChildren(el('p', { class: 'bad' }, error.message), /user|token|permission/i.test(error.message) ? login() : '');
  const login = () => {
    const form = el('form', { class: 'row', onsubmit: async event => {
      event.preventDefault();
      const values = new FormData(form);
      // etcd 3.4 refuses a login that carries an expired token.
      token = null;
      try { token = (await call('auth/authenticate', { name: values.get('name'), password: values.get('password') })).token; open(view.prefix); } catch (error) { fail(list, error); }
    } }, el('label', {}, 'user', el('input', { name: 'name', autocomplete: 'username' })), el('label', {}, 'password', el('input', { name: 'password', type: 'password', autocomplete: 'current-password' })), el('button', {}, 'Sign in'));
    return form;
  };
  // Answers may overtake each other. Only that to the last question is shown.
  let listings = 0, reads = 0;
  const open = async (prefix, from) => {
    const own = ++listings;
    view.prefix = prefix;
    input.value = prefix;
    list.replaceChildren(el('p', { class: 'soft' }, 'reading'));
    try {
      const { rows, total, next } = await listing(prefix, from, () => own === listings);
      if (own !== listings) return;
      const up = prefix.replace(/[^/]*\/?$/, '');
      list.replaceChildren(
        el('p', { class: 'soft' }, `${count(total)} ${from ? 'more ' : ''}keys under ${prefix || 'everything'}`),
        prefix ? el('p', {}, el('button', { class: 'link', onclick: () => open(up === prefix ? '' : up) }, `.. (${up || 'everything'})`)) : '',
        table(['KEY', 'KEYS'], rows.map(row => [el('button', { class: 'link', onclick: () => (row.isFolder ? open(row.name) : show(row.name)) }, row.name), row.isFolder ? row.count : '']), 'no keys'),
        next ? el('p', {}, el('button', { onclick: () => open(prefix, next) }, 'Next page')) : '');
    } catch (error) { if (own === listings) fail(list, error); }
  };
  const show = async key => {
    const own = ++reads;
    detail.replaceChildren(el('p', { class: 'soft' }, 'reading'));
    try {
      const { versions, failure } = await versionsOf(key);
      if (own !== reads) return;
      Object.assign(view, { key, versions, failure, against: null });
      draw();
      // The value may be above the screen or, on a phone, below a long list.
      detail.scrollIntoView({ block: 'nearest' });
    } catch (error) { if (own === reads) fail(detail, error); }
  };
  const draw = (at = 0) => {
    const kv = view.versions[at];
    if (!kv) return detail.replaceChildren(el('p', { class: 'soft' }, 'the key is gone'));
    const data = fromBase64(kv.value), object = kubernetes(data);
    const older = view.versions[at + 1];
    const lines = view.against === at ? changeLines(fromBase64(older.value), data) : valueLines(data);
    detail.replaceChildren(
      el('h2', {}, view.key),
      object ? el('p', {}, el('strong', {}, object.kind), ` ${object.apiVersion}, ${object.name}`) : '',
      el('p', { class: 'soft' }, `${bytes(data.length)}, version ${kv.version}, created at ${kv.create_revision}, changed at ${kv.mod_revision}${kv.lease && kv.lease !== '0' ? `, lease ${BigInt(kv.lease).toString(16)}` : ''}`),
      el('div', { class: 'row', role: 'group', 'aria-label': 'versions' },
        view.versions.map((version, index) => el('button', { 'aria-pressed': String(index === at), onclick: () => draw(index) }, `v${version.version}`)),
        older ? el('button', { onclick: () => { view.against = view.against === at ? null : at; draw(at); } }, view.against === at ? 'show value' : `changes since v${older.version}`) : ''),
      view.failure ? el('p', { class: 'warn' }, `Older versions could not be read: ${view.failure}`) : '',
      el('pre', { tabindex: 0 }, lines.map(([kind, line]) => (kind ? el('span', { class: kind }, `${kind === 'add' ? '+' : '-'} ${line}`) : `${line}\n`))));
  };
  const input = el('input', { id: 'filter', type: 'search', size: 30, value: view.prefix, autocomplete: 'off', 'aria-label': 'prefix' });
  const form = el('form', { class: 'row', onsubmit: event => { event.preventDefault(); open(input.value); } }, el('label', {}, 'prefix', input), el('button', {}, 'Open'));
  const [, , kind, named] = place();
  // If the link has an incomplete escape sequence, its text is used as it is.
  let linked = named === undefined ? null : named;
  try { linked = linked && decodeURIComponent(linked); } catch { /* as it is */ }
  open(kind === ':' ? linked : kind === '=' ? linked.replace(/[^/]*$/, '') : view.prefix);
  if (kind === '=') show(linked);
  else if (view.key) draw();
  return [card('Keys', 'w6', form, list), card('Value and history', 'w6', detail)];
}

// --- the page --------------------------------------------------------------------------------------------------------

// Each view: name, title, function, and true if every refresh draws it again. The others have forms, whose input must not
// be lost.
const VIEWS = [
  ['overview', 'Overview', overview, true], ['clients', 'Clients', clients, false],
  ['refusals', 'Refusals', refusals, false], ['policy', 'Quotas & policy', policy, false],
  ['watches', 'Watches & mirror', watches, true], ['storage', 'Storage & raft', storage, true], ['keys', 'Keys', keys, false],
  ['editor', 'Policy editor', editor, false],
];

// Links can open a prefix by `#keys:PREFIX` and a key by `#keys=KEY`.
const place = () => /^#([a-z]*)(?:([:=])(.*))?$/s.exec(location.hash) || [];
const current = () => VIEWS.find(([name]) => name === place()[1]) || VIEWS[0];
const $ = id => document.getElementById(id);

function dialog(title, ...children) {
  $('dialog-title').textContent = title;
  $('dialog-body').replaceChildren(...children);
  $('dialog').showModal();
}

function draw(all) {
  $('strip').replaceChildren(...strip());
  const [name, , make, isLive] = current();
  document.querySelectorAll('nav a').forEach(link => (link.hash === `#${name}` ? link.setAttribute('aria-current', 'page') : link.removeAttribute('aria-current')));
  const isTyping = $('main').contains(document.activeElement) && /^(INPUT|BUTTON|TEXTAREA)$/.test(document.activeElement.tagName);
  // Drawing would remove the selection, for example of a command that is about to be copied.
  const isSelecting = !getSelection().isCollapsed && $('main').contains(getSelection().anchorNode);
  const isForm = name === 'keys' || name === 'editor', isHeld = isTyping && !isLive && !isForm;
  if (now() && (all || (!isSelecting && !isForm && !isHeld))) {
    const scrolled = [...document.querySelectorAll('main .scroll')].map(part => part.scrollLeft);
    const focusable = () => [...$('main').querySelectorAll('a, button, [tabindex]')], focused = all ? -1 : focusable().indexOf(document.activeElement);
    $('main').replaceChildren(...problemsOf(name), ...make().flat());
    focusable()[focused]?.focus({ preventScroll: true });
    document.querySelectorAll('main .scroll').forEach((part, at) => { part.scrollLeft = scrolled[at] || 0; });
  } else if (!now() && state.error) {
    $('main').replaceChildren(card('No answer', '', el('p', { class: 'bad' }, state.error.message)));
  }
  $('operator').textContent = adminToken ? 'stop acting as operator' : 'operator';
  $('age').textContent = state.paused ? 'paused' : state.error ? `no answer: ${state.error.message}` : isSelecting ? 'paused while text is selected' : isHeld && !all ? 'paused while a field or button has the focus' : `as of ${new Date().toLocaleTimeString()}`;
}

/** Asks for the admin token, or removes it. */
function operator() {
  if (!isGateway()) return dialog('Operator', el('p', {}, 'A member alone has no admin token; a gateway has, and forebay up with --admin-token-file.'));
  if (!adminToken) return dialog('Operator', el('p', {}, 'With the admin token (--admin-token-file) rules can be enforced or only counted, and members maintained, from here.'), tokenForm('Use it'));
  adminToken = null;
  draw(true);
}

async function live() {
  if (!state.paused && !document.hidden) {
    const late = setTimeout(() => { state.error = new Error(`nothing came within ${LATE_MS / 1000} s`); draw(false); }, LATE_MS);
    const isFirst = !now();
    await refresh();
    clearTimeout(late);
    draw(isFirst && Boolean(now()));
  }
  setTimeout(live, EVERY_MS);
}

addEventListener('hashchange', () => { draw(true); $('main').focus(); });
addEventListener('keydown', event => {
  if (event.ctrlKey || event.metaKey || event.altKey || /^(INPUT|TEXTAREA)$/.test(event.target.tagName)) return;
  const view = VIEWS[Number(event.key) - 1];
  if (view) location.hash = view[0];
  else if (event.key === '/') { event.preventDefault(); $('filter')?.focus(); }
  else if (event.key === 'a') { event.preventDefault(); operator(); }
  else if (event.key === 'p') { state.paused = !state.paused; draw(false); }
  else if (event.key === '?') {
    dialog('Keys', table(['KEY', ''], [...VIEWS.map(([, title], at) => [String(at + 1), title]), ['/', 'filter or prefix'], ['p', 'pause'], ['a', 'act as operator'], ['Esc', 'close'], ['?', 'this']].map(([key, text]) => [el('kbd', {}, key), text])));
  }
});
$('operator').addEventListener('click', operator);
// The link's own target would select another view.
document.querySelector('.skip').addEventListener('click', event => { event.preventDefault(); $('main').focus(); });
$('where').textContent = location.host;
$('nav').append(...VIEWS.map(([name, title], at) => el('a', { href: `#${name}` }, el('kbd', {}, String(at + 1)), ` ${title}`)));
live();
