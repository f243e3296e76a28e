// Formatting helpers, condition icons, timelines and the table of nodes.
//
// Each condition has its own icon shape, so that the page can be read without colour.

// -- Formatting

const DAY_SECONDS = 86400;
const HOUR_SECONDS = 3600;
const SHOW_DATE_AFTER_MS = 12 * HOUR_SECONDS * 1000;

/** Format a duration as "48 s", "6 min 52 s", "14 min", "9 h" or "3 d". */
export function formatDuration(duration) {
  const seconds = Math.max(0, Math.floor(duration));
  const minutes = Math.floor(seconds / 60);
  if (seconds < 60) return `${seconds} s`;
  if (minutes < 10 && seconds % 60) return `${minutes} min ${seconds % 60} s`;
  if (seconds < HOUR_SECONDS) return `${minutes} min`;
  if (seconds < 2 * DAY_SECONDS) return `${Math.floor(seconds / HOUR_SECONDS)} h`;
  return `${Math.floor(seconds / DAY_SECONDS)} d`;
}

function timeFormatter(options) {
  const format = new Intl.DateTimeFormat(undefined, {hourCycle: "h23", hour: "2-digit", minute: "2-digit", ...options});
  return (ms) => format.format(ms);
}

const formatDateAndTime = timeFormatter({day: "numeric", month: "short"});
const formatShortTime = timeFormatter({});
export const formatTime = timeFormatter({second: "2-digit"});
export const formatTimeWithZone = timeFormatter({second: "2-digit", timeZoneName: "short"});
export const formatUtc = (ms) => `${new Date(ms).toISOString().slice(0, 19).replace("T", " ")} UTC`;

/** Format a time in the past, with its date if it was at least 12 hours ago. */
export const formatPastTime = (ms, now) => (now - ms < SHOW_DATE_AFTER_MS ? formatTime(ms) : formatDateAndTime(ms));

/** Convert times such as "03:25:02 UTC" in a message to the browser's zone. They are on the day of `ms`. */
export function toLocalTimes(text, ms) {
  const localTime = (_match, hours, minutes, seconds) => formatTime(new Date(ms).setUTCHours(hours, minutes, seconds));
  return text.replace(/\b(\d\d):(\d\d):(\d\d) UTC\b/g, localTime);
}

const numberFormat = new Intl.NumberFormat("en");

/** Format a number. An unknown value becomes the empty string. */
export const formatNumber = (value) => (value == null ? "" : numberFormat.format(value));

export const plural = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Put a headline into the past tense, for a status that is out of date. */
export function toPastTense(text) {
  const pastForms = {is: "was", are: "were", need: "needed", needs: "needed", fails: "failed", has: "had"};
  const clause = text[0].toLowerCase() + text.slice(1);
  return clause.replace(/\b(is|are|needs?|fails|has)\b/g, (verb) => pastForms[verb]);
}

// -- Conditions

/** The conditions of peers in display order. Conditions that need attention come first. */
export const CONDITIONS = ["refused", "away", "absent", "slow", "unlisted", "up", "left", "gone"];
export const CONNECTED = new Set(["slow", "unlisted", "up"]);
export const MISSING = new Set(["refused", "away", "absent"]);
const DEPARTED = new Set(["left", "gone"]);

/** Count the peers that have one of the conditions, including peers that the snapshot omits. */
export function countPeers({counts}, conditions) {
  return [...conditions].reduce((sum, condition) => sum + (counts[condition] ?? 0), 0);
}

// -- Elements

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

export const $ = (id) => document.getElementById(id);

function svg(tag, attributes, ...children) {
  const element = document.createElementNS(SVG_NAMESPACE, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** Create an element. Children that are strings become text nodes and are never parsed as HTML. */
export function html(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

/** Set an element's text only if it differs, which avoids a new layout. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Remember `key` as the element's content, and return whether it differs from the previous key. */
export function needsRedraw(element, key) {
  if (element.dataset.key === String(key)) return false;
  element.dataset.key = key;
  return true;
}

/** Make `node` equal to `wanted`, but replace only the parts that differ. Return the node that is in the page. */
function patch(node, wanted) {
  if (node.isEqualNode(wanted)) return node;
  if (!node.cloneNode().isEqualNode(wanted.cloneNode()) || node.childNodes.length !== wanted.childNodes.length) {
    node.replaceWith(wanted);
    return wanted;
  }
  const wantedChildren = [...wanted.childNodes];
  [...node.childNodes].forEach((child, i) => patch(child, wantedChildren[i]));
  return node;
}

/** Fill a list from pairs of a key and an item. What has not changed stays, and so does the user's selection in it. */
export function drawList(list, items) {
  const existing = new Map([...list.children].map((item) => [item.dataset.item, item]));
  const children = items.map(([key, wanted]) => {
    wanted.dataset.item = key;
    const item = existing.get(String(key));
    existing.delete(String(key));
    return item ? patch(item, wanted) : wanted;
  });
  const selected = children.find((child) => getSelection().containsNode(child, true));
  arrangeChildren(list, children, selected);
}

/** Make `children` the children of `parent`. `fixed` is never moved, because that would remove its focus or selection. */
function arrangeChildren(parent, children, fixed) {
  const kept = new Set(children);
  for (const child of [...parent.children]) {
    if (!kept.has(child)) child.remove();
  }

  children.forEach((child, i) => {
    if (parent.children[i] === child) return;
    if (child === fixed) {
      while (parent.children[i] !== child) parent.append(parent.children[i]);
    } else {
      parent.insertBefore(child, parent.children[i] ?? null);
    }
  });
}

/** Create the element for a node name, with the base name in bold. */
export function nodeName(name) {
  const separator = name.indexOf("@");
  if (separator < 0) return html("span", "name", name);
  return html("span", "name", html("b", "", name.slice(0, separator)), html("span", "host", name.slice(separator)));
}

const ICON_SHAPES = {
  up: [["circle", {cx: 7, cy: 7, r: 6, class: "full"}]],
  unlisted: [["circle", {cx: 7, cy: 7, r: 5.2, class: "line"}], ["path", {d: "M7 1.8a5.2 5.2 0 0 0 0 10.4z", class: "full"}]],
  slow: [["circle", {cx: 7, cy: 7, r: 6.6, class: "full"}], ["path", {d: "M7 3v4.6M7 9.6v1.8", class: "cut"}]],
  away: [["path", {d: "M7 .5 14 13H0z", class: "full"}]],
  absent: [["path", {d: "M7 2 12.6 12H1.4z", class: "line"}]],
  refused: [["rect", {width: 14, height: 14, rx: 2, class: "full"}], ["path", {d: "M3 7h8", class: "cut"}]],
  left: [["circle", {cx: 7, cy: 7, r: 5.2, class: "line"}]],
  gone: [["path", {d: "M1 7h12", class: "line"}]],
  note: [["path", {d: "M7 3.5 10.5 7 7 10.5 3.5 7z", class: "full"}]],
};

/** Create the icon of a condition. Screen readers skip it unless it has a label. */
export function icon(condition, label = "") {
  const kind = condition in ICON_SHAPES ? condition : "note";
  const accessibility = label ? {role: "img", "aria-label": label} : {"aria-hidden": "true"};
  const shapes = ICON_SHAPES[kind].map(([tag, attributes]) => svg(tag, attributes));
  return svg("svg", {class: `icon ${kind}`, viewBox: "0 0 14 14", ...accessibility}, ...shapes);
}

// -- Timelines

const TIMELINE_WIDTH = 1000; // in SVG units
const MIN_OUTAGE_WIDTH = 10; // keeps even the shortest outage visible

function timeline(className, height, label, ...shapes) {
  const gridLines = [1, 2, 3].map((quarter) => `M${quarter * TIMELINE_WIDTH / 4} 0V${height}`);
  const attributes = {
    class: className,
    viewBox: `0 0 ${TIMELINE_WIDTH} ${height}`,
    preserveAspectRatio: "none",
    role: "img",
    "aria-label": label,
  };
  return svg("svg", attributes, svg("path", {d: gridLines.join(""), class: "grid"}), ...shapes);
}

/** Return the style in which a timeline draws a condition. */
function segmentStyle(condition) {
  if (condition === "slow") return "up";
  return DEPARTED.has(condition) ? "left" : condition;
}

/** Draw a peer's conditions in the last `span` seconds. `changes` are pairs of a Unix time and a condition. */
function peerTimeline(name, changes, now, span) {
  const x = (time) => TIMELINE_WIDTH * (1 - (now - time) / span);
  // Merge neighbouring segments of the same style, or a seam would show between them.
  const segments = changes.filter(([, condition], i) => !i || segmentStyle(condition) !== segmentStyle(changes[i - 1][1]));

  const shapes = [];
  const outages = []; // drawn last, on top of the other shapes
  segments.forEach(([time, condition], i) => {
    const start = Math.max(0, x(time));
    const end = i + 1 < segments.length ? Math.min(TIMELINE_WIDTH, x(segments[i + 1][0])) : TIMELINE_WIDTH;
    if (condition === "absent" || end <= 0) return;

    if (DEPARTED.has(condition)) {
      shapes.push(svg("path", {d: `M${start} 9H${end}`, class: "off"}));
    } else if (CONNECTED.has(condition)) {
      const width = Math.max(0, end - start);
      shapes.push(svg("rect", {x: start, y: 4, width, height: 10, class: `full ${segmentStyle(condition)}`}));
    } else {
      const width = Math.max(end - start, MIN_OUTAGE_WIDTH);
      const left = Math.min(start, TIMELINE_WIDTH - width);
      outages.push(svg("rect", {x: left, y: 3, width, height: 12, class: `hollow ${condition}`}));
    }
  });

  const isLoss = (i) => i > 0 && CONNECTED.has(changes[i - 1][1]) && !CONNECTED.has(changes[i][1]);
  const losses = changes.filter(([time], i) => now - time < span && isLoss(i)).length;
  const current = changes.at(-1)?.[1] ?? "unknown";
  const label = `${name} in this period: lost ${losses === 1 ? "once" : `${losses} times`}, now ${current}`;
  return timeline("timeline", 18, label, ...shapes, ...outages);
}

/** Draw the number of connected peers in the last `span` seconds: the minimum of each step, then the current number. */
function clusterTimeline({connected, step, until}, current, expected, now, span) {
  const counts = [...connected.slice(-Math.ceil(span / step)), current];
  const scale = Math.max(expected, ...counts, 1);
  const stepWidth = TIMELINE_WIDTH * step / span;
  const start = TIMELINE_WIDTH * (1 - (now - until) / span) - stepWidth * (counts.length - 1);

  const y = (count) => 37 - 33 * count / scale;
  const stepEnd = (i) => (i + 1 < counts.length ? start + stepWidth * (i + 1) : TIMELINE_WIDTH);
  const line = `M${start} ${y(counts[0])}${counts.map((count, i) => `V${y(count)}H${stepEnd(i)}`).join("")}`;

  const label = `connected nodes in this period: between ${Math.min(...counts)} and ${Math.max(...counts)}`;
  const area = svg("path", {d: `${line}V40H${start}z`, class: "area"});
  return timeline("timeline cluster", 40, label, area, svg("path", {d: line, class: "edge"}));
}

// -- The table. Rows are reused and updated in place, so that the layout stays stable.

const narrowScreen = matchMedia("(max-width: 700px)");
const groupingThreshold = () => (narrowScreen.matches ? 12 : 40); // With more peers, rows are grouped.
const MAX_ROWS_PER_CONDITION = 8; // while rows are grouped; peers that are up and in service share one row
const MAX_DEPARTED_ROWS = 5; // for peers that departed within the last hour
const TIMELINE_REDRAW_MS = 10000; // about one pixel
// Timeline lengths in seconds. A young node gets a short one. Each divides into four whole minutes.
const TIMELINE_SPANS = [240, 1200, 3600];

const peerRows = new Map(); // by peer name
const groupRows = {}; // by group key
const expandedGroups = new Set();
let timelinesDrawnAt = -Infinity; // Unix time in ms
let timelineSpan = TIMELINE_SPANS[0];

class Row {
  constructor(className = "") {
    this.tr = html("tr", className);
    this.tr.setAttribute("role", "row");
    this.condition = this.addCell("condition");
    this.node = this.addCell("node");
    this.history = this.addCell("history");
    this.duration = this.addCell("num duration");
    this.reason = this.addCell("reason");
    this.reason.colSpan = 3;
    this.latency = this.addCell("num metric");
    this.rate = this.addCell("num metric");
    this.queued = this.addCell("num metric");
  }

  addCell(className) {
    const cell = html("td", className);
    cell.setAttribute("role", "cell");
    this.tr.append(cell);
    return cell;
  }

  showCondition(condition, label = condition) {
    if (!needsRedraw(this.condition, condition)) return;
    this.condition.className = `condition ${condition}`;
    this.condition.replaceChildren(icon(condition), label);
  }

  showMetrics(latencyMs, rate, queuedKib, isSlow) {
    this.toggleReason(false);
    setText(this.latency, formatNumber(latencyMs));
    setText(this.rate, formatNumber(rate));
    setText(this.queued, formatNumber(queuedKib));
    this.latency.classList.toggle("bad", isSlow && latencyMs > 1000);
    this.queued.classList.toggle("bad", isSlow && queuedKib > 64);
  }

  showReason(text) {
    this.toggleReason(true);
    setText(this.reason, text);
  }

  /** Show either the reason or the metrics, which share the same columns. */
  toggleReason(isVisible) {
    this.reason.hidden = !isVisible;
    for (const cell of [this.latency, this.rate, this.queued]) cell.hidden = isVisible;
  }
}

function describeProblem({condition, why: problem, next: delay}) {
  if (delay === null) return problem;
  if (condition === "unlisted") return `${problem}; disconnecting in ${formatDuration(delay)}`;
  return `${problem}; ${delay < 1 ? "reconnecting" : `retrying in ${formatDuration(delay)}`}`;
}

function drawPeerRow(name, peer, now) {
  let row = peerRows.get(name);
  if (!row) {
    row = new Row();
    row.node.append(nodeName(name));
    peerRows.set(name, row);
  }

  if (needsRedraw(row.history, `${timelinesDrawnAt} ${peer.changes}`)) {
    row.history.replaceChildren(peerTimeline(name, peer.changes, now / 1000, timelineSpan));
  }
  row.showCondition(peer.condition);
  setText(row.duration, formatDuration(peer.lasts));
  if (peer.why === null) row.showMetrics(peer.answer, peer.rate, peer.waiting, peer.condition === "slow");
  else row.showReason(describeProblem(peer));
  return row.tr;
}

const totalRow = new Row("all");
totalRow.condition.append("all");
totalRow.showReason("");

function drawTotalRow(snapshot) {
  const connected = countPeers(snapshot, CONNECTED);
  const expected = connected + countPeers(snapshot, MISSING);
  // Both numbers include this node.
  setText(totalRow.node, `${formatNumber(connected + 1)} of ${formatNumber(expected + 1)} connected`);
  if (needsRedraw(totalRow.history, `${timelinesDrawnAt} ${connected}`)) {
    totalRow.history.replaceChildren(clusterTimeline(snapshot.hour, connected, expected, snapshot.now / 1000, timelineSpan));
  }
  return totalRow.tr;
}

const ownRow = new Row();
ownRow.condition.append("self");
ownRow.showReason("the node that this page shows");

function drawOwnRow({name, up_s: uptime}) {
  if (needsRedraw(ownRow.node, name)) ownRow.node.replaceChildren(nodeName(name));
  setText(ownRow.duration, formatDuration(uptime));
  return ownRow.tr;
}

function createGroupRow(key, redraw) {
  const row = new Row("group");
  row.button = html("button");
  row.button.type = "button";
  row.button.addEventListener("click", () => {
    if (expandedGroups.has(key)) expandedGroups.delete(key);
    else expandedGroups.add(key);
    redraw();
  });
  row.history.append(row.button);
  return row;
}

/** Draw one row that stands for several peers, with a button that expands it. */
function drawGroupRow(key, condition, peers, text, redraw) {
  groupRows[key] ??= createGroupRow(key, redraw);
  const row = groupRows[key];
  row.showCondition(condition, condition === "gone" ? "past" : condition);
  setText(row.node, text);

  row.button.hidden = !peers.length; // The snapshot may have only a count of these peers.
  setText(row.button, expandedGroups.has(key) ? "Collapse" : "Expand");
  row.button.setAttribute("aria-expanded", expandedGroups.has(key));
  row.button.setAttribute("aria-label", `${row.button.textContent}: ${text}, ${condition}`);

  if (CONNECTED.has(condition)) {
    const sum = (field) => peers.reduce((total, [, peer]) => total + (peer[field] ?? 0), 0);
    const highestLatency = Math.max(0, ...peers.map(([, peer]) => peer.answer ?? 0));
    row.showMetrics(highestLatency, Math.round(sum("rate")), sum("waiting"), false);
    row.latency.title = "highest latency in this group";
  } else {
    row.showReason("");
  }
  return row.tr;
}

/** Make `rows` the children of `body`. A row that is hovered or focused keeps its position. */
function arrangeRows(body, rows) {
  const pinned = [...body.children].find((row) => row.matches(":hover, :focus-within"));
  if (pinned && rows.includes(pinned)) {
    const position = [...body.children].indexOf(pinned);
    rows.splice(rows.indexOf(pinned), 1);
    rows.splice(Math.min(position, rows.length), 0, pinned);
  }
  arrangeChildren(body, rows, pinned);
}

function drawTimeAxis({now, node}) {
  if (Math.abs(now - timelinesDrawnAt) < TIMELINE_REDRAW_MS) return;
  timelinesDrawnAt = now;
  timelineSpan = TIMELINE_SPANS.find((span) => node.up_s < span) ?? TIMELINE_SPANS.at(-1);

  const quarterMs = timelineSpan * 1000 / 4;
  const labels = [4, 3, 2, 1].map((quarters) => formatShortTime(now - quarters * quarterMs));
  $("axis").replaceChildren(...[...labels, "now"].map((label) => html("span", "", label)));
}

/** Draw the table. `snapshot.peers` is a Map by name. */
export function drawNodes(snapshot) {
  const redraw = () => drawNodes(snapshot);
  const drawPeerRows = (peers) => peers.map(([name, peer]) => drawPeerRow(name, peer, snapshot.now));
  drawTimeAxis(snapshot);

  const filter = $("filter").value.trim().toLowerCase();
  const matching = [...snapshot.peers].filter(([name]) => name.toLowerCase().includes(filter));
  const departed = matching.filter(([, peer]) => DEPARTED.has(peer.condition));
  departed.sort(([, a], [, b]) => a.lasts - b.lasts);
  const isGrouped = !filter && matching.length - departed.length > groupingThreshold();

  const rows = filter ? [] : [drawTotalRow(snapshot)];
  if (filter && snapshot.node.name.toLowerCase().includes(filter)) rows.push(drawOwnRow(snapshot.node));
  for (const condition of CONDITIONS) {
    if (DEPARTED.has(condition)) continue;
    const peers = matching.filter(([, peer]) => peer.condition === condition);
    let limit = peers.length;
    if (isGrouped) {
      peers.sort(([, a], [, b]) => b.cordoned - a.cordoned);
      const notable = condition === "up" ? peers.filter(([, peer]) => peer.cordoned) : peers;
      limit = Math.min(notable.length, MAX_ROWS_PER_CONDITION);
    }
    rows.push(...drawPeerRows(peers.slice(0, limit)));

    const grouped = peers.slice(limit);
    const omitted = filter ? 0 : countPeers(snapshot, [condition]) - peers.length;
    const groupSize = grouped.length + omitted;
    if (!groupSize) continue;
    const text = limit ? `and ${plural(groupSize, "more node")}` : plural(groupSize, "node");
    rows.push(drawGroupRow(condition, condition, grouped, text, redraw));
    if (expandedGroups.has(condition)) rows.push(...drawPeerRows(grouped));
  }

  const recent = departed.filter(([, peer]) => peer.lasts < HOUR_SECONDS).slice(0, MAX_DEPARTED_ROWS);
  const older = departed.slice(recent.length);
  rows.push(...drawPeerRows(filter ? departed : recent));
  if (!filter && older.length) {
    rows.push(drawGroupRow("past", "gone", older, plural(older.length, "former node"), redraw));
    if (expandedGroups.has("past")) rows.push(...drawPeerRows(older));
  }

  for (const name of peerRows.keys()) {
    if (!snapshot.peers.has(name)) peerRows.delete(name);
  }
  arrangeRows($("rows"), rows);
  $("no-match").hidden = rows.length > 0;
}
