"use strict";
// What the store holds is put on the page as text only: append() and textContent never read HTML.

const run = new URLSearchParams(location.search).get("run") ?? "";
const query = "?" + new URLSearchParams({ run });
const element = (id) => document.getElementById(id);

const MOST_NODES = 16; // a larger run has its healthy nodes folded

function create(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

// Writing the same text again would clear the user's selection.
function setText(id, text) {
  if (element(id).textContent !== text) element(id).textContent = text;
}

const row = (cells) => create("tr", {}, ...cells.map((cell) => create("td", {}, cell ?? "")));

// A remark gets a row of its own, across all columns.
function withRemark(cells, remark) {
  if (!remark) return [row(cells)];
  return [row(cells), create("tr", { className: "remark" }, create("td", { colSpan: cells.length }, remark))];
}

// Change only the cells that differ, so that focus and selection stay.
function fill(id, rows) {
  const table = element(id);
  const body = table.tBodies[0];
  const focused = body.contains(document.activeElement) ? document.activeElement : null;

  const oldRows = [...body.rows];
  rows.forEach((wanted, index) => {
    for (const cell of wanted.cells) cell.dataset.label = table.tHead.rows[0].cells[cell.cellIndex].textContent;
    if (index < oldRows.length) update(oldRows[index], wanted);
    else body.append(wanted);
  });
  for (const unused of oldRows.slice(rows.length)) unused.remove();

  // The focused run has moved to another row.
  if (focused && !focused.isConnected) {
    [...body.querySelectorAll("a")].find((link) => link.href === focused.href)?.focus({ preventScroll: true });
  }
}

function update(shown, wanted) {
  if (shown.className !== wanted.className) return shown.replaceWith(wanted);
  [...wanted.cells].forEach((cell, index) => {
    if (!shown.cells[index].isEqualNode(cell)) shown.cells[index].replaceWith(cell);
  });
}

function badge(state, attention) {
  const label = attention?.kind ?? state;
  return create("span", { className: `state ${label.replace(" ", "-")} ${attention ? "attention" : ""}` }, label);
}

function runRows([run, state, nodes, sentence, length, restarts, lost, ended, { attention, remark, step }]) {
  const link = create("a", { href: "?" + new URLSearchParams({ run }) }, run);
  const shown = Object.assign(badge(state, attention), { title: sentence });
  return withRemark([link, shown, nodes, step, length, restarts, lost, ended], attention?.reason ?? remark);
}

function nodeRows([rank, host, state, id, pid, reason, hostname]) {
  const name = hostname && hostname !== host ? `${hostname} (${host})` : host;
  return withRemark([name, badge(state), rank, id, pid], reason);
}

function showNodes(nodes) {
  const isTroubled = ([, , state, , , reason]) => Boolean(reason) || state === "lost";
  const troubled = nodes.filter(isTroubled);
  const ordered = [...troubled, ...nodes.filter((node) => !isTroubled(node))];
  const visible = nodes.length > MOST_NODES ? Math.min(troubled.length, MOST_NODES) : nodes.length;
  const folded = ordered.slice(visible);

  element("here").hidden = !nodes.length;
  element("nodes").hidden = !visible;
  fill("nodes", ordered.slice(0, visible).flatMap(nodeRows));

  const counts = new Map();
  for (const [, , state] of folded) counts.set(state, (counts.get(state) ?? 0) + 1);
  element("fold").hidden = !folded.length;
  setText("count", [...counts].map(([state, count]) => `${count} ${state}`).join(", "));
  fill("folded", folded.flatMap(nodeRows));
}

function draw() {
  // The time makes the address a new one, so that the browser loads the picture again.
  element("timeline").src = `timeline.svg${query}&at=${Date.now()}`;
}

function showAccount(account) {
  element("account").hidden = !account;
  element("summary").textContent = account?.sentence ?? "";
  element("causes").hidden = !account?.causes.length;
  fill("causes", account?.causes.map(row) ?? []);
  element("remarks").textContent = account?.remarks.join("\n") ?? "";
}

let drawnVersion;

function drawIfChanged(content) {
  const version = JSON.stringify([content.state, content.history.at(-1)]); // the account's time changes each second
  if (version !== drawnVersion) draw();
  drawnVersion = version;
}

function showAllRuns(content) {
  element("list").hidden = false;
  element("none").hidden = content.runs.length > 0 || content.note !== ""; // with a note, runs may only be missing
  element("note").textContent = content.note;
  fill("runs", content.runs.flatMap(runRows));
}

function showRun(content) {
  element("one").hidden = false;
  document.title = content.run;
  setText("name", content.run);
  element("state").replaceChildren(badge(content.state, content.attention));
  setText("sentence", content.sentence);
  setText("step", content.step && `Last reported step: ${content.step}`);
  setText("saved-step", content.saved_step && `Last checkpoint: step ${content.saved_step}`);
  setText("advice", content.attention?.advice ?? "");
  showNodes(content.nodes);

  element("timeline").hidden = !content.history.length;
  drawIfChanged(content);
  showAccount(content.account);
  fill("history", content.history.reverse().map(row));
}

// After an error, the page keeps what it showed before.
function show(content) {
  element("error").textContent = content.error ?? "";
  if (content.runs) showAllRuns(content);
  else if (!content.error) showRun(content);
}

let events;

function listen() {
  events?.close();
  if (document.hidden) return; // a browser has few connections, and the store has other work
  events = new EventSource("events" + query);
  events.onmessage = (message) => show(JSON.parse(message.data));
  events.onerror = () => show({ error: "The dashboard does not answer. Is `rdzv dashboard` still running?" });
}

document.addEventListener("visibilitychange", listen);
if (run) setInterval(draw, 60_000); // the picture of a live run ends at the present
listen();
