// Loads the timeline of a build, and connects it to pointer, keyboard and filters.

// A build with more worker slots starts with thin rows.
const MAX_TALL_LANES = 32;
const CLICK_SLACK = 4;
const ZOOM_STEP = 1.6;

const root = /** @type {HTMLElement} */ (document.querySelector("#timeline"));
// The page names the module, because its address changes with its content.
/** @type {typeof import("./timeline-canvas.js")} */
const { Chart, child, decode, duration } = await import(root.dataset.canvas ?? "");
const viewport = child(root, ".viewport", HTMLElement);
const readout = child(root, ".readout", HTMLElement);
/** @type {InstanceType<typeof Chart>} Set by the first `load`, before any listener. */
let chart;
let loaded = "";
let loading = false;

/** @type {(tag: string, textContent?: string | null, properties?: object) => HTMLElement} */
const element = (tag, textContent, properties) => Object.assign(document.createElement(tag), { textContent, ...properties });

function describe() {
  const { count, names, hashes, starts, ends, kinds, onPath, lanes, laneOf } = chart.data;
  const bar = chart.hovered ?? chart.selected;
  chart.redraw();
  if (bar === null) {
    const matches = chart.dimmed?.reduce((left, dim) => left - dim, count) ?? count;
    readout.textContent = chart.dimmed
      ? `${matches.toLocaleString("en")} of ${count.toLocaleString("en")} bars match.`
      : "Select a bar to see its name and time.";
    return;
  }
  const facts = new Set([root.querySelector(`.kind-${kinds[bar]}`)?.textContent, lanes[laneOf[bar]].group.name]);
  if (onPath[bar]) facts.add("Critical path");
  readout.replaceChildren(
    hashes[bar] ? element("a", names[bar], { href: `${root.dataset.actions}/${hashes[bar]}` }) : element("b", names[bar]),
    element("b", duration(ends[bar] - starts[bar])),
    element("span", `at ${duration(starts[bar], 1000)}`),
    ...[...facts].map((text) => element("span", text)),
  );
}

/** @param {number | null} bar */
function select(bar) {
  chart.selected = bar;
  chart.hovered = null;
  if (bar !== null) chart.reveal(bar);
  describe();
}

/**
 * Selects the next or previous bar that passes the filters.
 * @param {number} direction
 */
function step(direction) {
  let bar = chart.selected === null ? 0 : chart.selected + direction;
  while (chart.dimmed?.[bar]) bar += direction;
  if (bar >= 0 && bar < chart.data.count) select(bar);
}

/** @param {number} direction */
function changeLane(direction) {
  if (chart.selected === null) return step(1);
  const { lanes, laneOf, starts } = chart.data;
  const lane = lanes[laneOf[chart.selected] + direction];
  if (lane) select(Math.min(chart.barAfter(lane, Math.max(chart.from, starts[chart.selected])), lane.end - 1));
}

function frameSelection() {
  if (chart.selected === null) return;
  const start = chart.data.starts[chart.selected];
  const length = chart.data.ends[chart.selected] - start;
  chart.setRange(start - length / 4, length * 1.5);
}

/** @param {boolean} thin */
function setThin(thin) {
  chart.thin = thin;
  child(root, "[data-key=c]", HTMLElement).setAttribute("aria-pressed", `${thin}`);
}

function applyFilters() {
  const { names, starts, ends } = chart.data;
  const text = child(root, "[name=highlight]", HTMLInputElement).value.trim().toLowerCase();
  const shortest = Number(child(root, "[name=longer]", HTMLSelectElement).value) * 1000;
  /** @type {(name: string, bar: number) => number} */
  const excluded = (name, bar) => Number(ends[bar] - starts[bar] < shortest || !name.toLowerCase().includes(text));
  chart.dimmed = text || shortest ? Uint8Array.from(names, excluded) : null;
  select(null);
}

/** @type {Record<string, (() => void) | undefined>} */
const keys = {
  arrowleft: () => chart.pan(-80),
  arrowright: () => chart.pan(80),
  "+": () => chart.zoom(ZOOM_STEP),
  "-": () => chart.zoom(1 / ZOOM_STEP),
  0: () => chart.setRange(0, Infinity),
  n: () => step(1),
  p: () => step(-1),
  j: () => changeLane(1),
  k: () => changeLane(-1),
  f: frameSelection,
  c: () => {
    setThin(!chart.thin);
    chart.layOut();
  },
  enter: () => readout.querySelector("a")?.click(),
  escape: () => select(null),
};
// W, A, S and D work as in Chrome's trace viewer.
Object.assign(keys, { w: keys["+"], "=": keys["+"], s: keys["-"], a: keys.arrowleft, d: keys.arrowright });

/** @param {KeyboardEvent} event */
function onKey(event) {
  const action = keys[event.key.toLowerCase()];
  if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  action();
}

/**
 * A pinch on a touchpad arrives as a wheel event with Ctrl.
 * @param {WheelEvent} event
 */
function onWheel(event) {
  if (event.ctrlKey || event.metaKey) {
    chart.zoom(Math.exp(-Math.max(-40, Math.min(event.deltaY, 40)) / 100), chart.timeAt(event.offsetX));
  } else if (event.shiftKey || Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
    chart.pan(event.deltaX || event.deltaY);
  } else {
    return;
  }
  event.preventDefault();
}

/** @param {number | null} bar */
function hover(bar) {
  if (bar === chart.hovered) return;
  chart.hovered = bar;
  describe();
}

/** @param {HTMLCanvasElement} canvas */
function listenToPointers(canvas) {
  /** @type {Map<number, PointerEvent>} */
  const pressed = new Map();
  let travelled = 0;
  canvas.addEventListener("pointerdown", (event) => {
    if (event.button !== 0) return;
    canvas.setPointerCapture(event.pointerId);
    pressed.set(event.pointerId, event);
    travelled = 0;
  });
  canvas.addEventListener("pointermove", (event) => {
    const last = pressed.get(event.pointerId);
    if (!last) return hover(chart.barAt(event.offsetX, event.offsetY));
    const other = [...pressed.values()].find((pointer) => pointer !== last);
    /** @type {(a: PointerEvent, b: PointerEvent) => number} */
    const distance = (a, b) => Math.hypot(a.clientX - b.clientX, a.clientY - b.clientY);
    pressed.set(event.pointerId, event);
    travelled += distance(event, last);
    if (other) return chart.zoom((distance(event, other) + 1) / (distance(last, other) + 1), chart.timeAt(other.offsetX));
    chart.pan(last.clientX - event.clientX);
    viewport.scrollTop += last.clientY - event.clientY;
  });
  canvas.addEventListener("pointerup", (event) => pressed.delete(event.pointerId));
  canvas.addEventListener("pointercancel", (event) => pressed.delete(event.pointerId));
  canvas.addEventListener("pointerleave", () => hover(null));
  canvas.addEventListener("click", (event) => travelled < CLICK_SLACK && select(chart.barAt(event.offsetX, event.offsetY)));
  canvas.addEventListener("dblclick", frameSelection);
  canvas.addEventListener("wheel", onWheel, { passive: false });
}

function listen() {
  listenToPointers(chart.canvas);
  viewport.addEventListener("keydown", onKey);
  viewport.addEventListener("scroll", () => chart.redraw());
  root.addEventListener("input", applyFilters);
  root.addEventListener("click", ({ target }) => target instanceof HTMLElement && keys[target.dataset.key ?? ""]?.());
  new ResizeObserver(() => chart.layOut()).observe(viewport);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => chart.readColours());
}

// The address of the columns changes when a running build has more or longer bars.
async function load() {
  const address = root.dataset.columns ?? "";
  if (loading || address === loaded) return;
  loading = true;
  try {
    const response = await fetch(address);
    if (!response.ok) throw new Error(`status ${response.status}`);
    const data = decode(await response.arrayBuffer());
    chart ??= new Chart(root, data);
    const selectedHash = chart.selected === null ? "" : chart.data.hashes[chart.selected];
    if (!loaded) setThin(data.lanes.filter(({ group }) => group.role === "worker").length > MAX_TALL_LANES);
    chart.show(data);
    applyFilters();
    if (selectedHash && data.hashes.includes(selectedHash)) chart.selected = data.hashes.lastIndexOf(selectedHash);
    describe();
    if (!loaded) listen();
    loaded = address;
    performance.mark("timeline-painted");
  } catch (error) {
    readout.textContent = `The timeline could not be loaded (${error instanceof Error ? error.message : error}). Reload the page to try again.`;
  }
  loading = false;
}

document.addEventListener("refreshed", load);
load();

export {};
