// The table of remote functions. The server has formatted the numbers.

import {$, html, icon, needsRedraw, plural, setText} from "./nodes.js";

const MAX_ROWS = 50; // The filter finds the others.
const MIN_ROWS_FOR_FILTER = 10;

const COLUMNS = ["Workers", "Slots in use", "Waiting", "Calls/s", "Median", "95th pct.", "Errors", "Gave up"];
// The column that shows each kind of problem.
const PROBLEM_COLUMNS = {
  deadlock: "Slots in use", batch: "Gave up", queue: "Waiting", stuck: "Slots in use", errors: "Errors", timeouts: "Gave up",
};
const PROBLEM_LABELS = {
  deadlock: "deadlock", batch: "slow batches", queue: "long wait", stuck: "stuck call", errors: "failing calls",
  timeouts: "timeouts", signatures: "signatures differ",
};

$("function-columns").append(...COLUMNS.map((title) => html("th", "num", title)));

function createRow() {
  const cells = COLUMNS.map((title) => {
    const cell = html("td", "num");
    cell.dataset.title = title; // A narrow screen shows it in the cell.
    return cell;
  });
  return html("tr", "", html("td", "function"), ...cells);
}

function drawRow(row, {name, signature, workers, cells, problems}) {
  const [first, ...numbers] = row.children;
  if (needsRedraw(first, JSON.stringify([name, signature, problems]))) {
    const marks = problems.map((kind) => html("span", "mark bad", icon("away"), PROBLEM_LABELS[kind] ?? kind));
    first.replaceChildren(html("span", "name", html("b", "", name), html("span", "muted", signature)), ...marks);
  }

  numbers.forEach((cell, i) => {
    setText(cell, cells[i]);
    cell.classList.toggle("bad", problems.some((kind) => PROBLEM_COLUMNS[kind] === COLUMNS[i]));
    cell.classList.toggle("muted", ["0", "-"].includes(cells[i]));
  });
  numbers[0].title = workers.join("\n");
}

/** Draw the table, or hide it if the cluster has no functions. */
export function drawFunctions({functions}) {
  $("functions").hidden = !functions?.rows.length;
  if ($("functions").hidden) return;

  const filter = $("function-filter").value.trim().toLowerCase();
  $("function-filter").hidden = !filter && functions.rows.length < MIN_ROWS_FOR_FILTER;
  const matching = functions.rows.filter(({name}) => name.toLowerCase().includes(filter));
  const visible = matching.slice(0, MAX_ROWS);

  // Rows are updated in place, which preserves the user's text selection.
  const body = $("function-rows");
  while (body.children.length > visible.length) body.lastChild.remove();
  while (body.children.length < visible.length) body.append(createRow());
  visible.forEach((row, i) => drawRow(body.children[i], row));

  const notes = [...functions.notes];
  if (!matching.length) notes.unshift("No function matches the filter.");
  if (matching.length > MAX_ROWS) notes.unshift(`Use the filter to find ${plural(matching.length - MAX_ROWS, "more function")}.`);
  setText($("function-notes"), notes.join("\n"));
}
