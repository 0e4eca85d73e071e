// Refreshes the #live element, and adds "select all" and a search shortcut. Every page also works without JavaScript.
"use strict";

const FOCUSABLE = "a, button, input, summary";
const MAX_MISSES = 10;
let misses = 0;

function schedule() {
  const seconds = document.getElementById("live")?.dataset.every;
  if (seconds) setTimeout(refresh, seconds * 1000);
}

async function refresh() {
  if (!document.hidden && document.getSelection().isCollapsed) { // replacing the content would clear a text selection
    const live = document.getElementById("live");
    const fresh = await fetchLive(live);
    document.getElementById("stale").hidden = Boolean(fresh);
    if (fresh && fresh !== live && !pressed) replace(live, fresh);
  }
  schedule();
}

async function fetchLive(live) {
  try {
    const url = new URL(live.dataset.url ?? "", location.href);
    url.username = ""; // fetch rejects a URL with credentials
    url.password = "";
    const response = await fetch(url, {headers: {accept: "text/html"}, signal: AbortSignal.timeout(20000)});
    if (response.redirected) location.reload(); // the session has ended, so show the login form

    // Behind a load balancer, only some requests reach the process that has a job
    misses = response.status === 404 ? misses + 1 : 0;
    if (misses > 0 && misses < MAX_MISSES) return live;

    return new DOMParser().parseFromString(await response.text(), "text/html").getElementById("live");
  } catch {
    return null; // the caller marks the page as stale
  }
}

// Preserves open details, checked boxes, the position of the diagram and the focus.
function replace(live, fresh) {
  for (const element of live.querySelectorAll("details[id][open], input[id]:checked")) {
    const counterpart = fresh.querySelector(`#${CSS.escape(element.id)}`);
    if (counterpart) {
      counterpart.open = true;
      counterpart.checked = true;
    }
  }

  const focused = live.contains(document.activeElement) && identify(document.activeElement);
  const scrolled = live.querySelector("#flow")?.scrollLeft;
  live.replaceWith(fresh);
  if (scrolled) fresh.querySelector("#flow")?.scrollTo(scrolled, 0);
  [...fresh.querySelectorAll(FOCUSABLE)].find((element) => identify(element) === focused)?.focus({preventScroll: true});
  showSelectAll();
}

// Identifies a control by its action instead of its position, so that Enter never triggers a different button.
function identify(element) {
  const {tagName, id, value, form} = element;
  return [tagName, id, element.getAttribute("href"), value, form?.getAttribute("action"), element.closest("details")?.id].join();
}

function showSelectAll() {
  for (const box of document.querySelectorAll("input.every")) box.hidden = false;
}

let pressed = false; // a button that is replaced between press and release would lose its click
document.addEventListener("pointerdown", () => { pressed = true; });
for (const end of ["pointerup", "pointercancel", "contextmenu"]) document.addEventListener(end, () => { pressed = false; });

document.addEventListener("change", ({target}) => {
  if (!target.matches("input.every")) return;
  for (const box of target.form.querySelectorAll("input[name=only]")) box.checked = target.checked;
});

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key !== "/" || !search || event.target.matches("input:not([type=checkbox])")) return;
  event.preventDefault();
  search.focus();
});

showSelectAll();
schedule();
