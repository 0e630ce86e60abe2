// Converts stored values to lines of text, and compares them.

/** @typedef {['' | 'add' | 'cut', string]} Line A line, and whether it was added or removed. */

/** Throws for data that is not UTF-8. A byte order mark is part of a key or value, so it is kept. */
export const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** The most lines that are shown of one value. */
const LINES_MAX = 5000;
/** The unchanged lines that stay before the first change, if not all can be shown. */
const CONTEXT_LINES = 10;
/** Deeper levels are not indented further, or the text would grow with the square of the depth. */
const DEPTH_MAX = 12;

/**
 * Returns the data as text, or null if it is binary.
 * @param {Uint8Array} data
 */
function asText(data) {
  if (data.some(byte => byte < 0x09 || (byte > 0x0d && byte < 0x20))) return null;
  try { return decoder.decode(data); } catch { return null; }
}

/**
 * Yields the fields of a protobuf message. Throws if the data is none.
 * @param {Uint8Array} data
 * @returns {Generator<[number, bigint | Uint8Array]>}
 */
function* fields(data) {
  let at = 0;
  const varint = () => {
    let value = 0n;
    for (let shift = 0n; ; shift += 7n) {
      if (at >= data.length || shift > 63n) throw new Error('a number is cut off');
      const byte = data[at++];
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
  };
  const take = (/** @type {number} */ length) => {
    if (at + length > data.length) throw new Error('a field is cut off');
    return data.subarray(at, at += length);
  };
  while (at < data.length) {
    const tag = Number(varint());
    const [field, wireType] = [tag >>> 3, tag & 7];
    if (field === 0) throw new Error('there is no field 0');
    if (wireType === 0) yield [field, varint()];
    else if (wireType === 2) yield [field, take(Number(varint()))];
    else if (wireType === 1 || wireType === 5) yield [field, take(wireType === 1 ? 8 : 4)];
    else throw new Error('unknown wire type');
  }
}

/**
 * A short hash (FNV-1a), by which a comparison notices that binary data has changed.
 * @param {Uint8Array} data
 */
const checksum = data => (data.reduce((hash, byte) => Math.imul(hash ^ byte, 0x01000193), 0x811c9dc5) >>> 0).toString(16);

/**
 * Lists the fields of a protobuf message by their numbers.
 * @param {Uint8Array} data
 * @returns {string[]}
 */
function outline(data, depth = 0) {
  return [...fields(data)].flatMap(([field, value]) => {
    const name = `${'  '.repeat(depth)}${field}:`;
    if (typeof value === 'bigint') return `${name} ${value}`;
    const text = asText(value);
    if (text !== null) return `${name} ${JSON.stringify(text)}`;
    try { if (depth < DEPTH_MAX) return [name, ...outline(value, depth + 1)]; } catch { /* no message */ }
    return `${name} ${value.length} bytes, checksum ${checksum(value)}`;
  });
}

/**
 * Returns the bytes of a field; none if it is missing.
 * @param {Uint8Array} data
 * @param {number} wanted
 * @returns {Uint8Array}
 */
function fieldOf(data, wanted) {
  for (const [field, value] of fields(data)) if (field === wanted && typeof value !== 'bigint') return value;
  return new Uint8Array();
}

/**
 * Decodes a Kubernetes object: `k8s\0`, its type, and the object with its metadata as first field. Otherwise null.
 * @param {Uint8Array} data
 */
export function kubernetes(data) {
  if (String.fromCharCode(...data.subarray(0, 4)) !== 'k8s\0') return null;
  try {
    const body = data.subarray(4), type = fieldOf(body, 1), object = fieldOf(body, 2), metadata = fieldOf(object, 1);
    const [apiVersion, kind, name, namespace] = [fieldOf(type, 1), fieldOf(type, 2), fieldOf(metadata, 1), fieldOf(metadata, 3)]
      .map(value => decoder.decode(value));
    return kind ? { apiVersion, kind, name: namespace ? `${namespace}/${name}` : name, lines: outline(object) } : null;
  } catch { return null; }
}

/**
 * Indents JSON; null if the text is none. Its tokens are kept, because JavaScript would round large numbers.
 * @param {string} text
 */
function indented(text) {
  let tokens;
  try {
    JSON.parse(text);
    tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g) ?? [];
  } catch { return null; }
  const lines = [''];
  let depth = 0;
  const breakLine = () => lines.push('  '.repeat(Math.min(depth, 4 * DEPTH_MAX)));
  for (const token of tokens) {
    if (token === '}' || token === ']') { depth--; breakLine(); }
    lines[lines.length - 1] += token === ':' ? ': ' : token;
    if (token === '{' || token === '[') depth++;
    if (token === '{' || token === '[' || token === ',') breakLine();
  }
  return lines;
}

/** @param {Uint8Array} data */
function hexDump(data) {
  return Array.from({ length: Math.ceil(data.length / 16) }, (_, line) => {
    const row = Array.from(data.subarray(16 * line, 16 * line + 16));
    const numbers = row.map(byte => byte.toString(16).padStart(2, '0')).join(' ');
    const letters = row.map(byte => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    return `${(16 * line).toString(16).padStart(6, '0')}  ${numbers.padEnd(47)}  ${letters}`;
  });
}

/**
 * Converts a value to lines of text that can be read and compared.
 * @param {Uint8Array} data
 */
function readable(data) {
  const object = kubernetes(data), text = asText(data);
  if (object) return [`${object.apiVersion} ${object.kind} ${object.name}`, ...object.lines];
  return text === null ? hexDump(data) : indented(text) ?? text.split('\n');
}

/**
 * @param {Line[0]} change
 * @param {string[]} lines
 * @returns {Line[]}
 */
const marked = (change, lines) => lines.map(line => [change, line]);

/**
 * Compares two texts by their longest common subsequence. Long texts are compared line by line.
 * @param {string[]} before
 * @param {string[]} after
 * @returns {Line[]}
 */
function difference(before, after) {
  if (before.length * after.length > 4e6) {
    return Array.from({ length: Math.max(before.length, after.length) }, (_, at) => at).flatMap(at => {
      const [old, current] = [before.slice(at, at + 1), after.slice(at, at + 1)];
      return old[0] === current[0] ? marked('', current) : [...marked('cut', old), ...marked('add', current)];
    });
  }
  const width = after.length + 1;
  const common = new Uint32Array((before.length + 1) * width);
  for (let a = before.length - 1; a >= 0; a--) {
    for (let b = after.length - 1; b >= 0; b--) {
      common[a * width + b] = before[a] === after[b] ? common[(a + 1) * width + b + 1] + 1 : Math.max(common[(a + 1) * width + b], common[a * width + b + 1]);
    }
  }
  /** @type {Line[]} */
  const lines = [];
  let [a, b] = [0, 0];
  while (a < before.length || b < after.length) {
    if (a < before.length && b < after.length && before[a] === after[b]) { lines.push(['', before[a++]]); b++; }
    else if (b < after.length && (a === before.length || common[a * width + b + 1] >= common[(a + 1) * width + b])) lines.push(['add', after[b++]]);
    else lines.push(['cut', before[a++]]);
  }
  return lines;
}

/**
 * Returns at most `LINES_MAX` lines, from shortly before the first change on, and says what it leaves out.
 * @param {Line[]} lines
 */
function shortened(lines) {
  const start = lines.length > LINES_MAX ? Math.max(0, lines.findIndex(([change]) => change) - CONTEXT_LINES) : 0;
  const leftOut = (/** @type {number} */ count) => marked('', count > 0 ? [`… ${count} lines are not shown`] : []);
  return [...leftOut(start), ...lines.slice(start, start + LINES_MAX), ...leftOut(lines.length - start - LINES_MAX)];
}

/**
 * Returns the lines that show a value.
 * @param {Uint8Array} data
 */
export const valueLines = data => shortened(marked('', readable(data)));

/**
 * Returns the lines that show how a value has changed.
 * @param {Uint8Array} older
 * @param {Uint8Array} newer
 */
export function changeLines(older, newer) {
  const [before, after] = [readable(older), readable(newer)], shorter = Math.min(before.length, after.length);
  // Equal lines at both ends need no search, so a small change in a long value is found.
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const changed = difference(before.slice(head, before.length - tail), after.slice(head, after.length - tail));
  return shortened([...marked('', after.slice(0, head)), ...changed, ...marked('', after.slice(after.length - tail))]);
}
