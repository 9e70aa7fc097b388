"use strict";
// What the store holds is put on the page as text only: append() and textContent never read HTML.

const run = new URLSearchParams(location.search).get("run") ?? "";
const query = "?" + new URLSearchParams({ run });
const element = (id) => document.getElementById(id);

function fill(table, rows) {
  element(table).tBodies[0].replaceChildren(
    ...rows.map((cells) => {
      const row = document.createElement("tr");
      for (const cell of cells) row.insertCell().append(cell ?? "");
      return row;
    }),
  );
}

function link(run) {
  const created = document.createElement("a");
  created.href = "?" + new URLSearchParams({ run });
  created.append(run);
  return created;
}

function badge(state) {
  const created = document.createElement("span");
  created.className = `state ${state.replace(" ", "-")}`;
  created.append(state);
  return created;
}

function runRow([run, state, nodes, sentence, ...figures]) {
  const shown = badge(state);
  shown.title = sentence;
  if (state === "unreadable") {
    const reason = document.createElement("small");
    reason.textContent = sentence;
    shown.append(reason);
  }
  return [link(run), shown, nodes, ...figures];
}

function draw() {
  // The time makes the address a new one, so that the browser loads the picture again.
  element("timeline").src = `timeline.svg${query}&at=${Date.now()}`;
}

function showAccount(account) {
  element("account").hidden = !account;
  element("summary").textContent = account?.sentence ?? "";
  element("causes").hidden = !account?.causes.length;
  fill("causes", account?.causes ?? []);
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
  fill("runs", content.runs.map(runRow));
}

function showRun(content) {
  element("one").hidden = false;
  document.title = element("name").textContent = content.run;
  element("state").replaceChildren(badge(content.state));
  element("sentence").textContent = content.sentence;

  element("timeline").hidden = !content.history.length;
  drawIfChanged(content);
  showAccount(content.account);

  element("here").hidden = !content.nodes.length;
  fill("nodes", content.nodes.map(([rank, host, state, ...rest]) => [rank, host, badge(state), ...rest]));
  fill("history", content.history.reverse());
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
