// Loads the timeline of a build, and connects it to pointer, keyboard and filters.

// A build with more worker slots starts with thin rows.
const MAX_TALL_LANES = 32;
const CLICK_SLACK = 4;
const ZOOM_STEP = 1.6;

const root = document.querySelector("#timeline");
const viewport = root.querySelector(".viewport");
const readout = root.querySelector(".readout");
// The page names the module, because its address changes with its content.
const { Chart, decode, duration } = await import(root.dataset.canvas);
const chart = new Chart(root);
let loaded = null;
let loading = false;

function element(tag, textContent, properties) {
  return Object.assign(document.createElement(tag), { textContent, ...properties });
}

function describe() {
  const { count, names, hashes, starts, ends, kinds, lanes, laneOf } = chart.data;
  const bar = chart.hovered ?? chart.selected;
  chart.redraw();
  if (bar === null) {
    const matches = chart.dimmed?.reduce((left, dim) => left - dim, count);
    readout.textContent = chart.dimmed
      ? `${matches.toLocaleString("en")} of ${count.toLocaleString("en")} bars match.`
      : "Select a bar to see its name and time.";
    return;
  }
  readout.replaceChildren(
    hashes[bar] ? element("a", names[bar], { href: `${root.dataset.actions}/${hashes[bar]}` }) : element("b", names[bar]),
    element("b", duration(ends[bar] - starts[bar])),
    element("span", `at ${duration(starts[bar], 1000)}`),
    ...[...new Set([root.querySelector(`.kind-${kinds[bar]}`)?.textContent, lanes[laneOf[bar]].group.name])].map((text) => element("span", text)),
  );
}

function select(bar) {
  chart.selected = bar;
  chart.hovered = null;
  if (bar !== null) chart.reveal(bar);
  describe();
}

// Selects the next or previous bar that passes the filters.
function step(direction) {
  let bar = chart.selected === null ? 0 : chart.selected + direction;
  while (chart.dimmed?.[bar]) bar += direction;
  if (bar >= 0 && bar < chart.data.count) select(bar);
}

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

function setThin(thin) {
  chart.thin = thin;
  root.querySelector("[data-key=c]").setAttribute("aria-pressed", thin);
}

function applyFilters() {
  const { names, starts, ends } = chart.data;
  const text = root.querySelector("[name=highlight]").value.trim().toLowerCase();
  const shortest = root.querySelector("[name=longer]").value * 1000;
  const excluded = (name, bar) => ends[bar] - starts[bar] < shortest || !name.toLowerCase().includes(text);
  chart.dimmed = text || shortest ? Uint8Array.from(names, excluded) : null;
  select(null);
}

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

function onKey(event) {
  const action = keys[event.key.toLowerCase()];
  if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  action();
}

// A pinch on a touchpad arrives as a wheel event with Ctrl.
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

function hover(bar) {
  if (bar === chart.hovered) return;
  chart.hovered = bar;
  describe();
}

function listenToPointers(canvas) {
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
    const distance = (a, b) => Math.hypot(a.clientX - b.clientX, a.clientY - b.clientY);
    pressed.set(event.pointerId, event);
    travelled += distance(event, last);
    if (other) return chart.zoom((distance(event, other) + 1) / (distance(last, other) + 1), chart.timeAt(other.offsetX));
    chart.pan(last.clientX - event.clientX);
    viewport.scrollTop += last.clientY - event.clientY;
  });
  for (const type of ["pointerup", "pointercancel"]) canvas.addEventListener(type, (event) => pressed.delete(event.pointerId));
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
  root.addEventListener("click", ({ target }) => keys[target.dataset.key]?.());
  new ResizeObserver(() => chart.layOut()).observe(viewport);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => chart.readColours());
}

// The address of the columns changes when a running build has more bars.
async function load() {
  const address = root.dataset.columns;
  if (loading || address === loaded) return;
  loading = true;
  try {
    const response = await fetch(address);
    if (!response.ok) throw new Error(`status ${response.status}`);
    const data = decode(await response.arrayBuffer());
    const selectedHash = chart.data?.hashes[chart.selected];
    if (!loaded) setThin(data.lanes.filter(({ group }) => group.role === "worker").length > MAX_TALL_LANES);
    chart.show(data);
    applyFilters();
    if (selectedHash && data.hashes.includes(selectedHash)) chart.selected = data.hashes.lastIndexOf(selectedHash);
    describe();
    if (!loaded) listen();
    loaded = address;
    performance.mark("timeline-painted");
  } catch (error) {
    readout.textContent = `The timeline could not be loaded (${error.message}). Reload the page to try again.`;
  }
  loading = false;
}

document.addEventListener("refreshed", load);
load();
