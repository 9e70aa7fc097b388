"use strict";
// What the store holds is put on the page as text only: append() and textContent never read HTML.

const run = new URLSearchParams(location.search).get("run") ?? "";
const query = "?" + new URLSearchParams({ run });
const element = (id) => document.getElementById(id);

const MOST_NODES = 16; // a larger run has its healthy nodes folded
const LONGEST_SILENCE_MS = 5000; // the server sends a message each second
const REDRAW_MS = 60_000;
const SHORT_REDRAW_MS = 5000; // between two rounds, the history does not show each change

const DOES_NOT_ANSWER = "The dashboard does not answer. Is `rdzv dashboard` still running?";
const HAS_NEW_ADDRESS = "The dashboard was started again. Open the new address that `rdzv dashboard` has printed.";

function create(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

// Change only what differs, so that focus and selection stay.
function update(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (shown instanceof Text && wanted instanceof Text) updateText(shown, wanted.data);
  else if (shown.cloneNode().isEqualNode(wanted.cloneNode())) updateChildren(shown, [...wanted.childNodes]);
  else shown.replaceWith(wanted);
}

function updateChildren(parent, children) {
  const oldChildren = [...parent.childNodes];
  children.forEach((wanted, index) => {
    if (index < oldChildren.length) update(oldChildren[index], wanted);
    else parent.append(wanted);
  });
  for (const unused of oldChildren.slice(children.length)) unused.remove();
}

// Replace the text between the common beginning and the common end.
function updateText(node, text) {
  const shorter = Math.min(node.length, text.length);
  let head = 0;
  while (head < shorter && node.data[head] === text[head]) head++;
  let tail = 0;
  while (head + tail < shorter && node.data.at(-1 - tail) === text.at(-1 - tail)) tail++;
  node.replaceData(head, node.length - head - tail, text.slice(head, text.length - tail));
}

function set(id, ...parts) {
  const wanted = create("p", {}, ...parts.filter((part) => part !== ""));
  updateChildren(element(id), [...wanted.childNodes]);
}

// Our sentences have commands between backticks. Each second part of the split is such a command.
function prose(text) {
  if (!text) return "";
  const parts = text.split(/`([^`]+)`/);
  return create("span", {}, ...parts.map((part, index) => (index % 2 ? create("code", {}, part) : part)));
}

// A step such as "1,200 (4s ago)". An old page hides the age.
function withAge(step, label = "") {
  if (!step) return "";
  const [number, age = ""] = step.split(/(?= \()/);
  return create("span", {}, label + number, create("span", { className: "ago" }, age));
}

const row = (cells) => create("tr", {}, ...cells.map((cell) => create("td", {}, cell ?? "")));

// A remark gets a row of its own, across all columns.
function withRemark(cells, remark) {
  if (!remark) return [row(cells)];
  return [row(cells), create("tr", { className: "remark" }, create("td", { colSpan: cells.length }, prose(remark)))];
}

function fill(id, rows) {
  const table = element(id);
  const body = table.tBodies[0];
  const focused = body.contains(document.activeElement) ? document.activeElement : null;

  for (const wanted of rows) {
    for (const cell of wanted.cells) cell.dataset.label = table.tHead.rows[0].cells[cell.cellIndex].textContent;
  }
  updateChildren(body, rows);

  // The focused run has moved to another row.
  if (focused && !focused.isConnected) {
    [...body.querySelectorAll("a")].find((link) => link.href === focused.href)?.focus({ preventScroll: true });
  }
}

function badge(state, attention) {
  const label = attention?.kind ?? state;
  return create("span", { className: `state ${label.replace(" ", "-")} ${attention ? "attention" : ""}` }, label);
}

function runRows([run, state, nodes, sentence, length, restarts, lost, ended, { attention, remark, step }]) {
  const link = create("a", { href: "?" + new URLSearchParams({ run }) }, run);
  const shown = Object.assign(badge(state, attention), { title: sentence.replaceAll("`", "") });
  return withRemark([link, shown, nodes, withAge(step), length, restarts, lost, ended], attention?.reason ?? remark);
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
  set("count", [...counts].map(([state, count]) => `${count} ${state}`).join(", "));
  fill("folded", folded.flatMap(nodeRows));
}

let drawnVersion;
let newestPicture;
const pictureWidth = () => element("picture").clientWidth;

// The old picture stays until the new one has loaded, so an outage leaves no broken image.
function draw() {
  const picture = create("img", { id: "timeline", alt: element("timeline").alt });
  picture.onload = () => {
    if (picture === newestPicture) element("timeline").replaceWith(picture);
  };
  picture.onerror = () => (drawnVersion = undefined);
  picture.src = `timeline.svg${query}&width=${pictureWidth()}&at=${Date.now()}`; // the time forces a new load
  newestPicture = picture;
}

function drawIfChanged(content) {
  if (!content.history.length) {
    element("timeline").hidden = true;
    drawnVersion = newestPicture = undefined;
    return;
  }

  // The picture of a live run ends at the present, so it also changes with time.
  const period = Math.floor(Date.now() / (content.state === "restarting" ? SHORT_REDRAW_MS : REDRAW_MS));
  const version = JSON.stringify([content.state, content.history.at(-1), period, pictureWidth()]);
  if (version !== drawnVersion) draw();
  drawnVersion = version;
}

function showAccount(account) {
  element("account").hidden = !account;
  set("summary", account?.sentence ?? "");
  element("causes").hidden = !account?.causes.length;
  fill("causes", account?.causes.map(row) ?? []);
  set("remarks", account?.remarks.join("\n") ?? "");
}

function showAllRuns(content) {
  element("none").hidden = content.runs.length > 0 || content.note !== ""; // with a note, runs may only be missing
  set("note", prose(content.note));
  fill("runs", content.runs.flatMap(runRows));
}

function showRun(content) {
  set("state", badge(content.state, content.attention));
  set("sentence", prose(content.sentence));
  set("step", withAge(content.step, "Last reported step: "));
  set("saved-step", withAge(content.saved_step, "Last checkpoint: step "));
  set("advice", prose(content.attention?.advice));
  showNodes(content.nodes);
  showAccount(content.account);

  element("past").hidden = !content.history.length;
  fill("history", content.history.map(([at, sentence]) => row([at, prose(sentence)])).reverse());
}

let shownContent; // after an error, the page keeps what it showed before
let error = "";
let confirmedAt = Date.now(); // when that content was last known to be true

function receive(content) {
  error = content.error ?? "";
  if (!error) {
    shownContent = content;
    if (run) showRun(content);
    else showAllRuns(content);
  }
  confirmContent();
}

// The server says that its last message is still true.
function confirmContent() {
  if (!error) {
    confirmedAt = Date.now();
    if (run) drawIfChanged(shownContent);
  }
  showBanner();
}

function showBanner() {
  const isOld = Boolean(error) || Date.now() - confirmedAt > LONGEST_SILENCE_MS;
  document.body.classList.toggle("old", isOld);
  element("banner").hidden = !isOld;

  const time = new Date(confirmedAt).toISOString().slice(0, 19).replace("T", " ");
  set("age", isOld && shownContent ? `This page is out of date. It shows the state of ${time} UTC.` : "");
  set("error", prose(isOld ? error || "Waiting for the backend." : ""));
}

let events;

function listen() {
  events?.close();
  if (document.hidden) return; // a browser has few connections, and the store has other work
  events = new EventSource("events" + query);
  events.onmessage = (message) => receive(JSON.parse(message.data));
  events.addEventListener("unchanged", confirmContent);
  events.onerror = () => {
    const isRefused = events.readyState === EventSource.CLOSED; // otherwise the browser tries again
    receive({ error: isRefused ? HAS_NEW_ADDRESS : DOES_NOT_ANSWER });
  };
}

// The name and the link to all runs need no backend.
element(run ? "one" : "list").hidden = false;
set("name", run);
if (run) document.title = run;

document.addEventListener("visibilitychange", listen);
setInterval(showBanner, 1000);
listen();
