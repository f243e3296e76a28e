// The table of remote functions. The server has formatted the numbers.

import {$, drawList, html, icon, plural, setText} from "./nodes.js";

const MAX_ROWS = 50; // The filter finds the others.
const MIN_ROWS_FOR_FILTER = 10;

const COLUMNS = ["Workers", "Slots in use", "Waiting", "Calls/s", "Median", "95th pct.", "Errors", "Gave up"];
// The column that shows each kind of problem.
const PROBLEM_COLUMNS = {
  deadlock: "Slots in use", batch: "Gave up", queue: "Waiting", stuck: "Slots in use", errors: "Errors", timeouts: "Gave up",
  lost: "Workers", out_of_service: "Workers", silent: "Workers",
};
const PROBLEM_LABELS = {
  deadlock: "deadlock", batch: "slow batches", queue: "long wait", stuck: "stuck call", errors: "failing calls",
  timeouts: "timeouts", signatures: "signatures differ", lost: "no worker", silent: "no response",
  out_of_service: "out of service", store: "store unavailable",
};

$("function-columns").append(...COLUMNS.map((title) => html("th", "num", title)));

function createRow({name, signature, workers, cells, problems}) {
  const marks = problems.map((kind) => html("span", "mark bad", icon("away"), PROBLEM_LABELS[kind] ?? kind));
  const label = html("span", "name", html("b", "", name), html("span", "muted", signature));

  const numbers = COLUMNS.map((title, i) => {
    const cell = html("td", "num", cells[i]);
    cell.dataset.title = title; // A narrow screen shows it in the cell.
    const isBad = problems.some((kind) => PROBLEM_COLUMNS[kind] === title);
    cell.classList.toggle("bad", isBad);
    cell.classList.toggle("muted", !isBad && ["0", "-"].includes(cells[i]));
    return cell;
  });
  numbers[0].title = workers.join("\n");
  return html("tr", "", html("td", "function", label, html("span", "", ...marks)), ...numbers);
}

/** Draw the table, or hide it if the cluster has no functions. */
export function drawFunctions({functions}) {
  $("functions").hidden = !functions?.rows.length;
  if ($("functions").hidden) return;

  const filter = $("function-filter").value.trim().toLowerCase();
  $("function-filter").hidden = !filter && functions.rows.length < MIN_ROWS_FOR_FILTER;
  const matching = functions.rows.filter(({name}) => name.toLowerCase().includes(filter));
  const visible = matching.slice(0, MAX_ROWS);
  drawList($("function-rows"), visible.map((row) => [row.name, createRow(row)]));

  const notes = [...functions.notes];
  if (!matching.length) notes.unshift("No function matches the filter.");
  if (matching.length > MAX_ROWS) notes.unshift(`Use the filter to find ${plural(matching.length - MAX_ROWS, "more function")}.`);
  setText($("function-notes"), notes.join("\n"));
}
