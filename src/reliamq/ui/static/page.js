// Keeps the part #live of a page up to date, and adds two conveniences.  Every page works without this script.
"use strict";

const FOCUSABLE = "a, button, input, summary";

function schedule() {
  const seconds = document.getElementById("live")?.dataset.every;
  if (seconds) setTimeout(refresh, seconds * 1000);
}

async function refresh() {
  if (!document.hidden && document.getSelection().isCollapsed) { // new content would end a selection
    const fresh = await fetchLive();
    document.getElementById("stale").hidden = Boolean(fresh);
    if (fresh && !pressed) replace(document.getElementById("live"), fresh);
  }
  schedule();
}

async function fetchLive() {
  try {
    const address = new URL(location.href);
    address.username = address.password = ""; // fetch refuses an address with a login in it
    const answer = await fetch(address, {signal: AbortSignal.timeout(20000)});
    return new DOMParser().parseFromString(await answer.text(), "text/html").getElementById("live");
  } catch {
    return null; // the caller says that the page is old
  }
}

// What the user has opened, selected and focused stays as it is.
function replace(live, fresh) {
  for (const one of live.querySelectorAll("details[id][open], input[id]:checked")) {
    const twin = fresh.querySelector(`#${CSS.escape(one.id)}`);
    if (twin) twin.open = twin.checked = true;
  }
  const focused = live.contains(document.activeElement) && nameOf(document.activeElement);
  live.replaceWith(fresh);
  [...fresh.querySelectorAll(FOCUSABLE)].find((one) => nameOf(one) === focused)?.focus({preventScroll: true});
  showSelectAll();
}

// By what it does and not by its place, so that Enter never hits another button than the user has chosen.
function nameOf(one) {
  return [one.tagName, one.id, one.href, one.value, one.form?.getAttribute("action"), one.closest("details")?.id].join();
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
  if (event.key !== "/" || !search || event.target === search) return;
  event.preventDefault();
  search.focus();
});

showSelectAll();
schedule();
