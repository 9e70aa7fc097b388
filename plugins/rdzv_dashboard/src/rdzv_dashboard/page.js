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
  const made = document.createElement("a");
  made.href = "?" + new URLSearchParams({ run });
  made.append(run);
  return made;
}

function badge(state) {
  const made = document.createElement("span");
  made.className = `state ${state.replace(" ", "-")}`;
  made.append(state);
  return made;
}

function runRow([run, state, nodes, sentence, ...figures]) {
  const shown = badge(state);
  shown.title = sentence;
  if (state === "unreadable") shown.append(Object.assign(document.createElement("small"), { textContent: sentence }));
  return [link(run), shown, nodes, ...figures];
}

function draw() {
  element("timeline").src = `timeline.svg${query}&at=${Date.now()}`;
}

function showAccount(account) {
  element("account").hidden = !account;
  element("summary").textContent = account?.sentence ?? "";
  element("causes").hidden = !account?.causes.length;
  fill("causes", account?.causes ?? []);
  element("remarks").textContent = account?.remarks.join("\n") ?? "";
}

let drawn;

function show(seen) {
  element("error").textContent = seen.error ?? "";
  if (seen.runs) {
    element("list").hidden = false;
    element("none").hidden = seen.runs.length > 0 || seen.note !== "";
    element("note").textContent = seen.note;
    fill("runs", seen.runs.map(runRow));
  } else if (!seen.error) {
    element("one").hidden = false;
    document.title = element("name").textContent = seen.run;
    element("state").replaceChildren(badge(seen.state));
    element("sentence").textContent = seen.sentence;
    element("timeline").hidden = !seen.history.length;
    const news = JSON.stringify([seen.state, seen.history.at(-1)]); // the account's time changes each second
    if (news !== drawn) draw();
    drawn = news;
    showAccount(seen.account);
    element("here").hidden = !seen.nodes.length;
    fill("nodes", seen.nodes.map(([rank, host, state, ...rest]) => [rank, host, badge(state), ...rest]));
    fill("history", seen.history.reverse());
  }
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
if (run) setInterval(draw, 60_000); // the picture ends now
listen();
