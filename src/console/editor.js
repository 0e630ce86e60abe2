// The policy editor. The gateway checks the text while it is typed, and tries it on the requests of the last hour. The
// editor never changes the gateway: the policy file stays the only source of the policy.

/**
 * @typedef {Node | string | null | false} Child
 * @typedef {object} Console The helpers of the console.
 * @property {<Tag extends keyof HTMLElementTagNameMap>(tag: Tag, attributes: object, ...children: (Child | Child[])[]) => HTMLElementTagNameMap[Tag]} el
 * @property {(title: string, width: string, ...children: Child[]) => HTMLElement} card
 * @property {(head: string[], rows: (string | number)[][], empty: string) => HTMLElement} table
 * @property {(seconds: number) => string} lasting
 * @property {(path: string, options?: RequestInit) => Promise<Response>} admin
 *
 * @typedef {{line: number, path: string, text: string, hint: string | null}} Problem
 * @typedef {{client: string, rpc: string, prefix: string, refusedNow: number, refusedThen: number}} Traffic
 * @typedef {object} Comparison The response of `policy/try`.
 * @property {number} requests
 * @property {number} windowSeconds
 * @property {number} refusedNow
 * @property {number} refusedThen
 * @property {number} shadowRefusedThen
 * @property {(Traffic & {by: string, reason: string, mode: string, firstMicros: number, lastMicros: number})[]} refusals
 * @property {(Traffic & {ruleNow: string, ruleThen: string})[]} changes
 * @property {{client: string, prefixNow: string, prefixThen: string}[]} namespaceChanges
 * @property {string[]} notes
 */

/** The pause in typing after which the text is checked. */
const PAUSE_MS = 300;

/** The text for a gateway without a policy file. */
const EXAMPLE = `apiVersion: forebay.dev/v1beta1
kind: TrafficPolicy
metadata: {name: first}
spec:
  mode: Enforce
  flowRules:
    - name: reads
      matchingPrecedence: 500
      match: {rpcs: [Range, RangeStream]}
      limits: {load: 50MiB/s}
`;

/**
 * Makes the editor.
 * @param {Console} ui
 * @returns {() => HTMLElement[]} A function that opens the editor and returns its cards.
 */
export function policyEditor(ui) {
  const { el, card } = ui;
  const text = el('textarea', { class: 'code', 'aria-label': 'policy file', spellcheck: 'false', oninput: edited });
  const checks = el('div', { id: 'checks', 'aria-live': 'polite' });
  const trial = el('div', { id: 'trial', 'aria-live': 'polite' });
  const done = el('span', { class: 'soft', role: 'status' });
  const tryButton = el('button', { class: 'primary', onclick: () => show(trial, tryText), disabled: true }, 'Try on the last hour');
  const origin = el('p', { class: 'warn', role: 'status' });
  let timer = 0;
  /** The text that the editor began with, and the last one that was saved or copied. */
  let loaded = '', exported = '';
  const isEdited = () => text.value !== loaded && text.value !== exported;

  /**
   * Calls the operator's API, with a POST if there is a body.
   * @param {string} path
   * @param {string} [body]
   */
  async function ask(path, body) {
    const response = await ui.admin(path, body === undefined ? {} : { method: 'POST', body });
    if (!response.ok) throw new Error(await response.text());
    return response.json();
  }

  /**
   * Shows a result or an error, unless the text has changed meanwhile.
   * @param {HTMLElement} place
   * @param {(file: string) => Promise<HTMLElement[]>} make
   */
  async function show(place, make) {
    const file = text.value;
    const again = el('button', { onclick: () => show(place, make) }, 'Try again');
    const shown = await make(file).catch(error => [el('p', { class: 'bad' }, error.message), again]);
    if (file === text.value) place.replaceChildren(...shown);
  }

  function edited() {
    done.textContent = '';
    tryButton.disabled = true;
    trial.replaceChildren(el('p', { class: 'soft' }, 'This text was not tried yet. A dry run changes nothing.'));
    clearTimeout(timer);
    timer = setTimeout(() => show(checks, checkText), PAUSE_MS);
  }

  /** @param {string} file */
  async function checkText(file) {
    /** @type {{valid: boolean, problems: Problem[]}} */
    const { valid, problems } = await ask('policy/check', file);
    if (file === text.value) tryButton.disabled = !valid;
    const items = problems.toSorted((a, b) => a.line - b.line).map(problem => el('li', {},
      el('button', { class: 'link', onclick: () => selectLine(text, problem.line) }, `line ${problem.line}`), ' ',
      el('span', { class: valid ? 'warn' : 'bad' }, problem.text),
      el('div', { class: 'soft' }, [problem.path, problem.hint].filter(Boolean).join(': '))));
    const verdict = valid ? 'The policy is valid.' : 'A gateway would refuse this file.';
    return [el('p', { class: valid ? 'good' : 'bad' }, verdict), el('ul', {}, items)];
  }

  /** @param {string} file */
  async function tryText(file) {
    trial.replaceChildren(el('p', { class: 'soft' }, 'Replaying the recorded requests…'));
    trial.scrollIntoView({ block: 'nearest' });
    return comparisonTables(ui, await ask('policy/try', file));
  }

  /** Reads the gateway's file. Its line breaks are those that a text field returns. */
  async function readFile() {
    /** @type {{text: string | null, error?: string}} */
    const file = await ask('policy/file');
    if (file.text === null && file.error) throw new Error(file.error);
    return file.text?.replace(/\r\n?/g, '\n') ?? null;
  }

  /** Warns if the file has changed, because the editor's text would undo that change. */
  async function compareWithFile() {
    const exportedBefore = exported, file = await readFile().catch(() => null);
    if (file === text.value || file === exportedBefore) [loaded, origin.textContent] = [file, ''];
    else if (file !== null && file !== loaded) {
      origin.textContent = 'The policy file has changed since this text was loaded. Putting this text in its place would undo that.';
    }
  }

  function save() {
    compareWithFile();
    exported = text.value;
    const href = URL.createObjectURL(new Blob([text.value], { type: 'application/yaml' }));
    el('a', { href, download: 'policy.yaml' }).click();
    URL.revokeObjectURL(href);
    done.textContent = 'Put it in place of the file that --policy names. It is in force a second later.';
  }

  async function copy() {
    compareWithFile();
    exported = text.value;
    try {
      await navigator.clipboard.writeText(text.value);
      done.textContent = 'Copied.';
    } catch {
      // Browsers give the clipboard only to pages from this machine or with TLS.
      text.select();
      done.textContent = 'The text is selected: copy it with the keyboard.';
    }
  }

  async function load() {
    const before = text.value, file = await readFile();
    if (text.value !== before) return [];
    text.value = loaded = file ?? EXAMPLE;
    origin.textContent = file === null ? 'This gateway has no policy file. The text is an example.' : '';
    if (text.value === before) return checkText(before);
    edited();
    return [];
  }

  addEventListener('beforeunload', event => { if (isEdited()) event.preventDefault(); });
  const buttons = el('div', { class: 'row' }, tryButton, el('button', { onclick: save }, 'Save as policy.yaml'),
    el('button', { onclick: copy }, 'Copy'), el('button', { onclick: () => show(checks, load) }, 'Discard changes'), done);
  const cards = [card('Policy file', 'w8', origin, text, buttons), card('Checks', 'w4', checks), card('Dry run', '', trial)];
  return () => {
    if (text.value === loaded) show(checks, load);
    else compareWithFile().then(() => show(checks, checkText));
    return cards;
  };
}

/**
 * @param {HTMLTextAreaElement} text
 * @param {number} line Counted from 1.
 */
function selectLine(text, line) {
  const lines = text.value.split('\n').slice(0, Math.max(line, 1));
  const end = lines.join('\n').length;
  // A browser scrolls to the cursor when the field gets the focus.
  text.setSelectionRange(end, end);
  text.focus();
  text.setSelectionRange(end - lines[lines.length - 1].length, end);
}

/**
 * @param {Console} ui
 * @param {Comparison} comparison
 */
function comparisonTables({ el, table, lasting }, comparison) {
  const { requests, windowSeconds, refusedNow, refusedThen, shadowRefusedThen } = comparison;
  const time = (/** @type {number} */ micros) => new Date(micros / 1000).toLocaleTimeString();
  const count = (/** @type {number} */ value) => value.toLocaleString('en');
  return [
    el('p', {}, `Of ${count(requests)} requests in the last ${lasting(windowSeconds)}, `,
      el('strong', {}, `this policy would have refused ${count(refusedThen)}`), `. The active one refused ${count(refusedNow)}.`,
      shadowRefusedThen > 0 && ` Rules and quotas in Shadow mode would refuse ${count(shadowRefusedThen)} more if enforced.`),
    table(['CLIENT', 'WOULD REFUSE', 'DID REFUSE', 'RULE OR QUOTA', 'REASON', 'MODE', 'FIRST', 'LAST', 'RPC', 'PREFIX'],
      comparison.refusals.map(row => [row.client, row.refusedThen, row.refusedNow, row.by, row.reason, row.mode,
        time(row.firstMicros), time(row.lastMicros), row.rpc, row.prefix]), 'No client would be refused.'),
    ...(comparison.namespaceChanges.length ? [
      el('h3', {}, 'Clients that would see other keys'),
      table(['CLIENT', 'NEW NAMESPACE', 'ACTIVE NAMESPACE'],
        comparison.namespaceChanges.map(row => [row.client, row.prefixThen || '(none)', row.prefixNow || '(none)']), 'None.'),
    ] : []),
    el('h3', {}, 'Traffic that another rule would handle'),
    table(['CLIENT', 'NEW RULE', 'ACTIVE RULE', 'RPC', 'PREFIX'],
      comparison.changes.filter(row => row.ruleNow !== row.ruleThen)
        .map(row => [row.client, row.ruleThen, row.ruleNow, row.rpc, row.prefix]), 'None.'),
    ...(comparison.notes.length ? [el('h3', {}, 'Limits of this prediction')] : []),
    el('ul', { class: 'notes soft' }, comparison.notes.map(note => el('li', {}, note))),
  ];
}
