// The buttons, if the page is served with control=True.

import {$, formatDuration, setText} from "./nodes.js";

// The button of each action that the server can offer.
const BUTTONS = {look: "refresh", pause: "pause", resume: "resume", cordon: "cordon", uncordon: "uncordon", drain: "drain"};
// Each of these buttons appears in the place of the other.
const COUNTERPARTS = {pause: "resume", resume: "pause", cordon: "uncordon", uncordon: "cordon"};
const ACTION_TIMEOUT_MS = 60000; // A refresh waits for its dials.
const MAX_NAMED_SERVICES = 3;

let snapshot = null;
let isStale = false;
let isActionInFlight = false;
// The incarnation of the node that the user saw when they pressed a button.
let target = null;
// When the last result was shown, and the node's state in the first snapshot after that.
let result = {shownAt: -Infinity, state: null};

/** Return the error message of a response, or "" if it comes from a proxy instead of the page's server. */
export async function ownMessage(response) {
  return response.headers.has("Barnacle-Page") ? (await response.text()).trim() : "";
}

function showResult(text, {isAboutOutage = false, isAboutRefresh = false} = {}) {
  $("action-result").textContent = text;
  result = {shownAt: performance.now(), state: null, isAboutOutage, isAboutRefresh};
}

/** Remove the result of an action once it no longer describes the node. */
function expireResult() {
  if (isActionInFlight || snapshot.requestedAt < result.shownAt) return;
  const state = JSON.stringify([snapshot.barnacles.map(({state}) => state), snapshot.actions]);
  result.state ??= state;
  // A refresh ends a pause, so this is a newer one, even if no snapshot has come in between.
  const isPausedAgain = result.isAboutRefresh && snapshot.actions.includes("resume");
  if (state !== result.state || isPausedAgain) showResult("");
}

/** Warn in the dialogs if no other connected worker would take over a function or shards. */
function drawLastWorker() {
  const shards = snapshot.shards.filter(([, , , shares]) => shares.length === 1 && shares[0][0] === snapshot.node.name);
  const names = [...snapshot.functions?.last_worker_of ?? [], ...shards.map(([name]) => name)];
  const more = names.length > MAX_NAMED_SERVICES ? ` and ${names.length - MAX_NAMED_SERVICES} more` : "";
  const subject = names.slice(0, MAX_NAMED_SERVICES).join(", ") + more;
  for (const warning of document.querySelectorAll(".last-worker")) {
    warning.hidden = !names.length;
    setText(warning, `Among the connected nodes, this is the last worker in service of ${subject}. Without a worker, calls wait.`);
  }
}

function updateButtons() {
  // A button with `disabled` would lose the focus.
  for (const id of Object.values(BUTTONS)) $(id).ariaDisabled = String(isActionInFlight || isStale);
}

async function sendAction(action, parameters = {}) {
  isActionInFlight = true;
  updateButtons();
  showResult(action === "look" ? "Refreshing…" : "");

  const body = JSON.stringify({action, ...target, clock: snapshot.clock, ...parameters});
  const headers = {"Content-Type": "application/json"};
  const sentAt = performance.now();
  let response = null;
  let message = "";
  try {
    response = await fetch("actions", {method: "POST", headers, body, signal: AbortSignal.timeout(ACTION_TIMEOUT_MS)});
    message = await ownMessage(response);
  } catch {
    // The message below covers this too.
  }

  if (!message) showResult(`No response from ${target.node} after ${formatDuration((performance.now() - sentAt) / 1000)}.`);
  // The banners and the headline show the effects of the other actions. Unlike a message, they follow the node's state.
  else if (!response.ok || action === "look") showResult(message, {isAboutRefresh: response.ok});
  isActionInFlight = false;
  updateButtons();
}

/** Close a dialog that was opened for a state of the node that has ended. */
function abortDialog(reason) {
  const dialog = document.querySelector("dialog[open]");
  if (!dialog) return;
  dialog.close("");
  showResult(`${reason}, so nothing was done.`, {isAboutOutage: isStale});
}

function drawButtons() {
  const focused = document.activeElement?.id;
  for (const [action, id] of Object.entries(BUTTONS)) $(id).hidden = !snapshot.actions.includes(action);
  if (focused in COUNTERPARTS && $(focused).hidden) $(COUNTERPARTS[focused]).focus();

  $("no-cordon").hidden = snapshot.actions.length > 0 || snapshot.node.allow_cordon || snapshot.headline.level === "stopped";
  setText($("refresh"), snapshot.actions.includes("resume") ? "Resume and refresh" : "Refresh now");
  updateButtons();
}

export function drawActions(latest, stale) {
  const hasRestarted = snapshot !== null && latest.node.creation !== snapshot.node.creation;
  if (hasRestarted || (stale && !isStale) || (!stale && result.isAboutOutage)) showResult("");
  snapshot = latest;
  isStale = stale;

  if (hasRestarted) abortDialog("The node has restarted");
  else if (stale) abortDialog("The node does not respond");
  else if (!snapshot.actions.length) abortDialog("The node is leaving");

  $("actions").hidden = !snapshot.control;
  $("read-only").hidden = snapshot.control;
  expireResult();
  drawButtons();
  drawLastWorker();
}

function onPress(id, handler) {
  $(id).addEventListener("click", () => {
    if (isActionInFlight || isStale) return;
    target = {node: snapshot.node.name, creation: snapshot.node.creation};
    handler();
  });
}

function openDialog(id) {
  $(id).returnValue = "";
  $(id).showModal();
}

function onConfirm(id, handler) {
  $(id).addEventListener("close", () => $(id).returnValue && handler($(id).returnValue));
}

onPress("refresh", () => sendAction("look"));
onPress("resume", () => sendAction("resume"));
onPress("uncordon", () => sendAction("uncordon"));

onPress("pause", () => openDialog("pause-dialog"));
onConfirm("pause-dialog", (minutes) => sendAction("pause", {minutes: Number(minutes)}));

onPress("cordon", () => {
  $("cordon-title").textContent = `Cordon ${target.node}?`;
  openDialog("cordon-dialog");
});
onConfirm("cordon-dialog", () => sendAction("cordon"));

onPress("drain", () => {
  $("drain-title").textContent = `Drain ${target.node}?`;
  $("basename").textContent = target.node.split("@")[0];
  $("typed-name").value = "";
  $("confirm-drain").disabled = true;
  openDialog("drain-dialog");
  $("typed-name").focus();
});
$("typed-name").addEventListener("input", () => {
  $("confirm-drain").disabled = $("typed-name").value !== $("basename").textContent;
});
onConfirm("drain-dialog", () => sendAction("drain", {name: $("typed-name").value}));
