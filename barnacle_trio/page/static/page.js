// Fetches a snapshot of the cluster every second and draws it.
//
// Text from peers is untrusted. It only ever goes into text nodes.

import {drawActions, ownMessage} from "./actions.js";
import {drawFunctions} from "./functions.js";
import {
  $, CONDITIONS, CONNECTED, MISSING, countPeers, drawList, drawNodes, formatDuration, formatNumber, formatPastTime,
  formatTime, formatTimeWithZone, formatUtc, html, icon, needsRedraw, nodeName, plural, setText, toLocalTimes, toPastTense,
} from "./nodes.js";

const LEVEL_ICONS = {stopped: "left", cut_off: "away", mending: "away", alone: "left", whole: "up"};
const SINGLETON_ICONS = new Map([["waiting", "away"], ["running", "up"], ["standby", "left"]]);
const SHARDS_ICONS = {settled: "up", moving: "unlisted", failing: "away"};
const UNHEALTHY_LEVELS = ["cut_off", "needs_you", "mending"];
const JOB_LABELS = {failed: "failed or cancelled"};
const MAX_PEER_FINDINGS = 5; // The table shows the remaining peers.
const MAX_TASK_FINDINGS = 5; // The server's limit. With more tasks, the sidebar lists all.
const INITIAL_EVENT_COUNT = 8;

const POLL_INTERVAL_MS = 1000;
const HIDDEN_POLL_INTERVAL_MS = 30000; // A hidden page only updates its title.
const RESPONSE_TIMEOUT_MS = 6000; // After this time without a response, the snapshot is stale.

let snapshot = null; // the last snapshot, with its peers as a Map
let receivedAt = performance.now();
let fetchError = null; // the server's error message, "" if it did not respond, or null after a success

function isStale() {
  if (fetchError === null) return false;
  return fetchError !== "" || performance.now() - receivedAt > RESPONSE_TIMEOUT_MS;
}

async function fetchSnapshot() {
  const requestedAt = performance.now();
  try {
    const response = await fetch("picture.json", {signal: AbortSignal.timeout(RESPONSE_TIMEOUT_MS)});
    if (response.status === 401) {
      location.reload(); // shows the login form
      return;
    }
    if (!response.ok) {
      fetchError = await ownMessage(response);
      return;
    }

    const data = await response.json();
    if (snapshot && data.edition !== snapshot.edition) {
      location.reload(); // The server was upgraded.
      return;
    }
    snapshot = {...data, requestedAt, now: Date.parse(data.at), peers: new Map(Object.entries(data.peers))};
    receivedAt = performance.now();
    fetchError = null;
  } catch {
    fetchError = "";
  }
}

// -- Title, banners and headline

function pageTitle() {
  const name = snapshot?.node.name ?? "barnacle";
  if (isStale()) return `? · ${name}`;
  if (!snapshot) return name;
  const failing = snapshot.functions?.rows.filter(({problems}) => problems.length) ?? [];
  const count = countPeers(snapshot, MISSING) + failing.length + snapshot.crashing_tasks.length;
  if (count) return `▲ ${count} · ${name}`;
  if (UNHEALTHY_LEVELS.includes(snapshot.headline.level)) return `▲ · ${name}`;
  return snapshot.node.cordoned ? `cordoned · ${name}` : name;
}

function drawStaleBanner(stale) {
  const banner = $("stale-banner");
  banner.hidden = !stale;
  if (!stale) return;

  // Build the banner only once, or screen readers would announce all of it every second.
  const age = snapshot ? ` This page shows the state at ${formatTime(snapshot.now)}.` : "";
  if (needsRedraw(banner, age)) {
    banner.replaceChildren(html("b"), html("span"), html("span", "", `${age} Retrying every second.`));
    const [peerName] = [...snapshot?.peers ?? []].find(([, peer]) => CONNECTED.has(peer.condition)) ?? [];
    if (peerName) banner.append(" If the process has exited, ask a peer: ", html("code", "", `barnacle status ${peerName}`));
  }

  const silence = formatDuration((performance.now() - receivedAt) / 1000);
  setText(banner.children[0], `No response from ${snapshot?.node.name ?? "the node"} for ${silence}.`);
  const cause = fetchError.replace(/^No response from \S+: /, "").replace(/\.$/, "");
  setText(banner.children[1], cause && ` Cause: ${cause}.`);
}

function drawPausedBanner() {
  const barnacle = snapshot.barnacles.find(({state}) => state === "paused");
  $("paused").hidden = !barnacle;
  if (!barnacle) return;

  const since = formatTime(Date.parse(barnacle.since));
  const by = barnacle.by ? `, by ${barnacle.by}` : "";
  const until = barnacle.until ? ` Discovery resumes at ${formatTime(Date.parse(barnacle.until))}.` : "";
  setText($("paused"), `Paused since ${since}${by}. Lost nodes are not reconnected during the pause.${until}`);
}

/** Choose the icon of a finding. A flapping peer gets no healthy icon, even while it is connected. */
function findingIcon({condition}) {
  return [null, "up", "unlisted"].includes(condition) ? "away" : condition;
}

function headlineIcon({level, findings}) {
  if (level !== "needs_you") return LEVEL_ICONS[level];
  const peerIcons = findings.filter((finding) => finding.condition).map(findingIcon);
  return peerIcons.find((kind) => kind !== "slow") ?? "away";
}

function findingItem(finding) {
  const {peer, text, command} = finding;
  const content = html("div");
  if (peer) content.append(nodeName(peer), " ");
  content.append(`${toLocalTimes(text, snapshot.now)}.`);

  const duration = snapshot.peers.get(peer)?.lasts;
  if (duration !== undefined) {
    const since = snapshot.now - duration * 1000;
    const time = html("time", "muted", ` Since ${formatPastTime(since, snapshot.now)}.`);
    time.title = formatUtc(since);
    content.append(time);
  }

  if (command) content.append(" ", html("code", "", command));
  return html("li", "", icon(findingIcon(finding)), content);
}

function functionFindingItem({name, text}) {
  return html("li", "", icon("away"), html("div", "", html("span", "name", html("b", "", name)), `: ${text}.`));
}

/** Create the hint for a node without peers: what discovery found, and how to start a second node. */
function noPeersItem(name) {
  const content = html("div");
  const discovery = snapshot.barnacles[0]?.discovery;
  if (discovery) {
    const result = discovery.named === null ? "has no result yet" : "found no peers";
    content.append(`${discovery.strategy} ${result}. `);
  }

  if (snapshot.functions?.rows.some(({workers}) => workers.includes(name))) {
    content.append("Clients are not listed here. For the table of all workers, run ", html("code", "", "barnacle functions"));
    content.append(" with the strategy of the callers.");
    return html("li", "", icon("left"), content);
  }

  content.append("A second node with the same cookie will appear here automatically");
  const isSafeInShell = /^[\w.@:-]+$/.test(name);
  if (isSafeInShell) {
    const [basename, host] = name.split("@");
    const otherName = basename === "friend" ? "another" : "friend";
    const strategy = discovery?.strategy === "local_epmd()" ? "local-epmd" : `epmd:${name}`;
    content.append(": ", html("code", "", `barnacle run --name ${otherName}@${host} ${strategy}`));
  } else {
    content.append(".");
  }
  return html("li", "", icon("left"), content);
}

/** Return the findings as pairs of a key and an item. Those about peers come first. */
function findingItems(headline, node) {
  const moreItem = (count) => html("li", "muted", html("span"), `and ${count} more: see the table below`);

  const aboutPeers = headline.findings.filter(({peer}) => peer);
  const items = aboutPeers.slice(0, MAX_PEER_FINDINGS).map((finding) => [finding.peer, findingItem(finding)]);
  const omitted = headline.more + aboutPeers.length - items.length;
  if (omitted) items.push(["more peers", moreItem(omitted)]);

  const others = headline.findings.filter(({peer}) => !peer);
  items.push(...others.map((finding, i) => [`finding ${i}`, findingItem(finding)]));

  const aboutFunctions = headline.function_findings ?? [];
  items.push(...aboutFunctions.map((finding, i) => [`function ${i}`, functionFindingItem(finding)]));
  if (headline.more_function_findings) items.push(["more functions", moreItem(headline.more_function_findings)]);
  if (headline.level === "alone") items.push(["alone", noPeersItem(node.name)]);
  return items;
}

function drawSummary(stale) {
  const {headline, node} = snapshot;
  // Screen readers announce the headline whenever it changes.
  setText($("headline"), stale ? `At ${formatTime(snapshot.now)}, ${toPastTense(headline.text)}` : headline.text);

  const kind = headlineIcon(headline);
  if (needsRedraw($("level"), kind)) $("level").replaceChildren(icon(kind));

  if (needsRedraw($("findings"), JSON.stringify(headline))) drawList($("findings"), findingItems(headline, node));
}

function drawHeader(stale) {
  const {node} = snapshot;
  const started = Date.parse(node.started);
  setText($("node"), node.name);
  setText($("about"), `barnacle-trio ${node.version} · pid ${node.pid} · started ${formatPastTime(started, snapshot.now)}`);
  $("about").title = formatUtc(started);

  const state = stale ? "no connection" : "live";
  if (needsRedraw($("live"), state)) $("live").replaceChildren(icon(stale ? "absent" : "up"), html("span"));
  setText($("live").lastChild, ` ${state} · ${formatTimeWithZone(snapshot.now)}`);
  $("live").title = formatUtc(snapshot.now);
}

// -- The sidebar: tasks, shards, the store, singletons, discovery, this process and recent events

let showAllEvents = false;

/**
 * Fill a definition list from entries of the form [term, value, isBad].
 * While the terms stay the same, values are updated in place, which preserves the user's text selection.
 */
function drawDefinitions(list, entries) {
  const terms = entries.map(([term]) => term);
  if (needsRedraw(list, terms.join())) {
    list.replaceChildren(...terms.flatMap((term) => [html("dt", "", term), html("dd", "num")]));
  }
  list.querySelectorAll("dd").forEach((element, i) => {
    const [, value, isBad] = entries[i];
    setText(element, String(value));
    element.classList.toggle("bad", Boolean(isBad));
  });
}

/** Create the item of one singleton. An item without a state counts the singletons that are not listed. */
function singletonItem([state, name, text]) {
  if (state === null) return html("li", "muted", html("span"), `${name}: ${text}`);
  const content = html("div", "", html("div", "name", html("b", "", name)), html("div", "muted", text));
  return html("li", "", icon(SINGLETON_ICONS.get(state)), content);
}

function shardsItem([name, state, lines, shares]) {
  const content = html("div", "", html("div", "name", html("b", "", name)), ...lines.map((line) => html("div", "muted", line)));
  if (shares.length) content.append(html("div", "muted", "each worker should own:"));
  content.append(html("dl", "", ...shares.flatMap(([worker, count]) => [html("dt", "", nodeName(worker)), html("dd", "num", count)])));
  return html("li", "", icon(SHARDS_ICONS[state]), content);
}

function crashingTaskItem(text) {
  return html("li", "", icon("away"), html("div", "", `${text}.`));
}

/** Draw a section that is a list, or hide it if it has no rows. */
function drawSection(id, rows, createItem) {
  $(id).hidden = !rows.length;
  const list = $(id).querySelector("ul");
  if (needsRedraw(list, JSON.stringify(rows))) drawList(list, rows.map((row, i) => [i, createItem(row)]));
}

function describeLastSuccess(discovery) {
  if (discovery.last_good_s === null) return "never";
  const age = formatDuration(discovery.last_good_s);
  return discovery.answer === "partial" ? `${age} ago, partial` : `${age} ago`;
}

function describeDiscoveryProblem({answer, failing_s: failing, error, pruning_postponed: postponed, ignored}) {
  if (failing !== null) return `Failing for ${formatDuration(failing)}: ${error}. Existing connections are kept.`;
  const problems = [answer === "partial" && `partial result: ${error}`, postponed, ignored].filter(Boolean);
  return problems.map((text) => `${text[0].toUpperCase()}${text.slice(1)}.`).join(" ") || null;
}

function drawDiscovery() {
  const {barnacles} = snapshot;
  const section = $("discovery");
  while (section.children.length > barnacles.length) section.lastChild.remove();
  while (section.children.length < barnacles.length) {
    section.append(html("div", "", html("dl"), html("p", "problem", icon("away"), html("span"))));
  }
  $("no-barnacle").hidden = barnacles.length > 0;

  barnacles.forEach(({discovery, name, state, restarts}, i) => {
    const [list, warning] = section.children[i].children;

    const entries = [["Strategy", discovery.strategy], ["Last success", describeLastSuccess(discovery)]];
    if (barnacles.length > 1) entries.unshift(["Barnacle", name]);
    if (discovery.named !== null) entries.push(["Discovered", discovery.named ? plural(discovery.named, "peer") : "no peers"]);
    if (state !== "running") entries.push(["State", state]);
    if (restarts) entries.push(["Crashes", restarts, true]);
    drawDefinitions(list, entries);

    const problem = describeDiscoveryProblem(discovery);
    warning.hidden = problem === null;
    if (problem !== null) setText(warning.lastChild, problem);
  });
}

function drawProcess() {
  const {process} = snapshot;
  const {longest} = process;
  const entries = [
    ["Messages/s", `${formatNumber(process.received ?? 0)} in, ${formatNumber(process.sent ?? 0)} out`],
    ["Longest mailbox", longest ? `${longest.name}, ${formatNumber(longest.messages)}` : "all empty"],
    ["Calls in flight", formatNumber(process.calls)],
    ["Event loop lag", `up to ${formatNumber(process.late_ms)} ms`, process.late_ms > 1000],
  ];
  for (const [name, jobs] of Object.entries(process.jobs)) {
    if (snapshot.functions && /^remote(-stream)?:/.test(name)) continue; // The table of functions has it.
    const states = ["running", "waiting", "submitted", "done", "failed"].filter((state) => jobs[state]);
    const counts = states.map((state) => `${formatNumber(jobs[state])} ${JOB_LABELS[state] ?? state}`);
    entries.push([`Jobs: ${name}`, counts.join(", ") || "none"]);
  }
  if (process.dropped) entries.push(["Dropped messages", formatNumber(process.dropped), true]);
  drawDefinitions($("process"), entries);
}

/** Merge the same event of three or more peers within one second. Return the newest group first. */
function groupEvents(events) {
  const groups = [];
  for (const [id, at, event, peer, text] of events) {
    const time = Date.parse(at);
    const isSimilar = (group) => group.peers.length && group.event === event && time - group.time <= 1000;
    const group = peer ? groups.findLast(isSimilar) : undefined;
    if (group) {
      group.peers.push(peer);
      group.texts.push(text);
    } else {
      groups.push({id, time, event, peers: peer ? [peer] : [], texts: [text]});
    }
  }

  return groups.reverse().flatMap((group) => {
    if (group.peers.length !== 2) return [group];
    return group.peers.map((peer, i) => ({...group, peers: [peer], texts: [group.texts[i]]}));
  });
}

function eventItem({time, event, peers, texts}) {
  const timestamp = html("time", "num muted", formatPastTime(time, snapshot.now));
  timestamp.title = formatUtc(time);

  const content = html("span");
  const [peer] = peers;
  const [text] = texts;
  if (peers.length === 1) {
    const predicate = text.startsWith(peer) ? text.slice(peer.length).trim() : text;
    content.append(nodeName(peer), " ", html("span", "muted", predicate));
  } else if (peers.length) {
    content.append(html("b", "", plural(peers.length, "node")), ` ${event}, within 1 s`);
    content.title = peers.join("\n");
  } else {
    content.append(toLocalTimes(text, time));
  }
  return html("li", "", timestamp, icon(event, CONDITIONS.includes(event) ? event : "note"), content);
}

function drawEvents() {
  const lastId = snapshot.events.at(-1)?.[0];
  if (!needsRedraw($("events"), `${snapshot.node.creation} ${lastId} ${showAllEvents} ${snapshot.events.length}`)) return;

  const groups = groupEvents(snapshot.events);
  const visible = showAllEvents ? groups : groups.slice(0, INITIAL_EVENT_COUNT);
  const items = visible.map((group) => [`${group.id} ${group.peers[0]}`, eventItem(group)]);
  drawList($("events"), items.length ? items : [["none", html("li", "muted", "No events yet.")]]);
  $("older").hidden = visible.length === groups.length;
}

function draw() {
  const stale = isStale();
  document.body.classList.toggle("stale", stale);
  drawStaleBanner(stale);
  if (!snapshot) return;

  document.title = pageTitle();
  drawHeader(stale);
  drawPausedBanner();
  $("cordoned").hidden = !snapshot.node.cordoned;
  setText($("cordon-progress"), snapshot.cordon_progress ?? "");
  drawSummary(stale);
  drawActions(snapshot, stale);
  drawFunctions(snapshot);

  $("nodes").hidden = !snapshot.peers.size;
  document.querySelector("aside").hidden = false;
  if (snapshot.peers.size) drawNodes(snapshot);
  drawSection("crashing", snapshot.crashing_tasks.length > MAX_TASK_FINDINGS ? snapshot.crashing_tasks : [], crashingTaskItem);
  drawSection("shards", snapshot.shards, shardsItem);
  drawSection("store", snapshot.store, shardsItem);
  drawSection("singletons", snapshot.singletons ?? [], singletonItem);
  drawDiscovery();
  drawProcess();
  drawEvents();
}

// -- The polling loop

let wakePoller = () => {};
document.addEventListener("visibilitychange", () => wakePoller());

$("filter").addEventListener("input", () => snapshot && drawNodes(snapshot));
$("function-filter").addEventListener("input", () => drawFunctions(snapshot));
$("older").addEventListener("click", () => {
  showAllEvents = true;
  drawEvents();
  $("events").lastChild.scrollIntoView({block: "nearest"});
});

// Keep the stale banner's duration ticking while a request hangs.
setInterval(() => {
  if (!document.hidden && isStale()) draw();
}, POLL_INTERVAL_MS);

for (;;) {
  await fetchSnapshot();
  if (document.hidden) document.title = pageTitle();
  else draw();

  await new Promise((resolve) => {
    wakePoller = resolve;
    setTimeout(resolve, document.hidden ? HIDDEN_POLL_INTERVAL_MS : POLL_INTERVAL_MS);
  });
}
