// What every page gains from JavaScript: local times, copy buttons, the search key and live
// refresh. Pages are complete without it.

const REFRESH_MS = 1000;
const IDLE_REFRESH_MS = 5000;
const MAX_REFRESH_MS = 15000;
const FETCH_TIMEOUT_MS = 30000;

const clock = { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit" };
const thisYear = new Intl.DateTimeFormat(undefined, clock);
const otherYear = new Intl.DateTimeFormat(undefined, { ...clock, year: "numeric" });
const exact = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });

function timeText(date, relative) {
  const now = new Date();
  const minutes = Math.trunc((now - date) / 60000);
  if (!relative || minutes < 0 || minutes >= 24 * 60) {
    return (date.getFullYear() === now.getFullYear() ? thisYear : otherYear).format(date);
  }
  if (minutes === 0) return "just now";
  return minutes < 60 ? `${minutes} min ago` : `${Math.floor(minutes / 60)} h ago`;
}

function localizeTimes(root) {
  for (const time of root.querySelectorAll("time[datetime$=Z]")) {
    const date = new Date(time.dateTime);
    if (Number.isNaN(date.getTime())) continue;
    time.textContent = timeText(date, "ago" in time.dataset);
    time.title = exact.format(date);
  }
}

async function writeClipboard(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // The Clipboard API needs HTTPS or localhost, and many clusters serve plain HTTP.
    const fill = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", fill);
    const copied = document.execCommand("copy");
    document.removeEventListener("copy", fill);
    return copied;
  }
}

async function copy(button) {
  const copied = await writeClipboard(button.dataset.copy || button.previousElementSibling.textContent);
  if ("static" in button.dataset) return;
  const label = button.textContent;
  button.dataset.static = "";
  button.textContent = copied ? "Copied" : "Not copied";
  setTimeout(() => {
    button.textContent = label;
    delete button.dataset.static;
  }, 1500);
}

// Makes `shown` equal to `fresh` in place, which preserves focus, scrolling and open details.
function patch(shown, fresh) {
  if (shown.isEqualNode(fresh)) return;
  if (shown.nodeName !== fresh.nodeName || shown.nodeType !== Node.ELEMENT_NODE || shown.id !== fresh.id) {
    shown.replaceWith(fresh);
    return;
  }
  if (shown.hasAttribute("data-static")) return;
  for (const name of new Set([...shown.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === shown.getAttribute(name)) continue;
    if (value === null) shown.removeAttribute(name);
    else shown.setAttribute(name, value);
  }
  const before = [...shown.childNodes];
  const after = [...fresh.childNodes];
  after.forEach((child, index) => (before[index] ? patch(before[index], child) : shown.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
}

// What tells a control from the others when rows come and go: its table, its row's link and its own.
function focusKey(element) {
  const [table, row] = [element.closest(".table"), element.closest("tr")];
  const own = element.getAttribute("href") ?? element.getAttribute("name");
  return JSON.stringify([element.tagName, table?.ariaLabel, row?.querySelector("a")?.getAttribute("href"), own]);
}

// `patch` works by position, so it may give the focused element another row's content, or remove it.
// The focus follows its link, or else goes to the link's table.
function keepingFocus(main, change) {
  const focused = document.activeElement;
  if (!main.contains(focused) || focused === main) return change();
  const keys = [focused, focused.closest(".table")].filter(Boolean).map(focusKey);
  change();
  if (focused === document.activeElement && focusKey(focused) === keys[0]) return;
  const controls = [...main.querySelectorAll("a, button, input, select, summary, [tabindex]")];
  const [found] = keys.flatMap((key) => controls.filter((control) => focusKey(control) === key));
  (found ?? main).focus({ preventScroll: true });
}

const followed = () => [...document.querySelectorAll("[data-follow]")];
const isAtEnd = (box) => box.scrollHeight - box.scrollTop - box.clientHeight < 8;
const scrollToEnd = (box) => box.scrollTo(0, box.scrollHeight);
const assetsOf = (page) => [...page.head.querySelectorAll("link, script")].length;

let lastHtml = "";

// Returns whether the page has changed.
async function refresh(main) {
  const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) });
  if (response.status >= 500) throw new Error(response.statusText);
  const html = await response.text();
  if (html === lastHtml) return false;
  const page = new DOMParser().parseFromString(html, "text/html");
  if (assetsOf(page) > assetsOf(document)) location.reload();
  localizeTimes(page);
  const scrolledBack = followed().filter((box) => !isAtEnd(box));
  const sections = [...main.querySelectorAll("details[id]")].map(({ id, open }) => ({ id, open }));
  keepingFocus(main, () => patch(main, page.querySelector("main")));
  // A section that has moved is a new element.
  for (const { id, open } of sections) document.getElementById(id)?.toggleAttribute("open", open);
  followed().filter((box) => !scrolledBack.includes(box)).forEach(scrollToEnd);
  document.title = page.title;
  document.dispatchEvent(new Event("refreshed"));
  lastHtml = html;
  return true;
}

async function refreshWhileLive(main) {
  const notice = document.querySelector("#connection");
  let pause = REFRESH_MS;
  while ("live" in main.dataset) {
    await new Promise((resolve) => setTimeout(resolve, Math.min(pause, MAX_REFRESH_MS)));
    if (document.hidden) continue;
    if (!getSelection().isCollapsed) {
      notice.textContent = "Updates are paused while text is selected.";
      continue;
    }
    const started = performance.now();
    try {
      const changed = await refresh(main);
      notice.textContent = "";
      // A page that stays the same and a node that is slow are asked less often.
      pause = changed ? REFRESH_MS : Math.min(1.1 * pause, IDLE_REFRESH_MS);
      pause = Math.max(pause, 4 * (performance.now() - started));
    } catch {
      notice.textContent = "The node does not answer. Retrying…";
      pause *= 2;
    }
  }
}

document.addEventListener("click", ({ target }) => {
  const button = target.closest("[data-copy]");
  if (button) copy(button);
});

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("#search");
  if (event.key !== "/" || event.ctrlKey || event.metaKey || !search) return;
  if (event.target.closest("input, textarea, select")) return;
  event.preventDefault();
  search.focus();
  search.select();
});

// Blank filters stay out of the address.
document.addEventListener("formdata", ({ target, formData }) => {
  if (!target.matches(".filters")) return;
  for (const [name, value] of [...formData]) if (value === "") formData.delete(name);
});

followed().forEach(scrollToEnd);
localizeTimes(document);
setInterval(() => localizeTimes(document), 30000);
refreshWhileLive(document.querySelector("main"));
