// Decodes and draws the timeline. `chart.rs` in `bbb-timeline` describes the encoding.
//
// Bars are written straight into pixels, one row for each lane, which is then repeated. A frame
// therefore makes no canvas call for a bar, unless the bar is wide enough for a label.

const AXIS = 26;
const LANE = 20;
const THIN_LANE = 4;
const GROUP_PADDING = 4;
const MIN_WIDTH = 200;
const MIN_LABEL_WIDTH = 56;
const MIN_TICK_DISTANCE = 90;
const MIN_SPAN_US = 1000;
// As in `palette.rs`.
const KINDS = 11;
const FAILED = 7;
const CRITICAL = 8;
const ON_PATH = 0x80;
// The height of the line under a bar that is on the critical path.
const PATH_MARK = 3;
const TICKS_US = [
  ...[1e2, 1e3, 1e4, 1e5, 1e6].flatMap((power) => [power, 2 * power, 5 * power]),
  ...[10, 30, 60, 120, 300, 600, 1800, 3600].map((seconds) => seconds * 1e6),
];

/** @typedef {{name: string, role: string, lanes: number, top: number, bottom: number, laneHeight: number}} Group */
/** @typedef {{group: Group, index: number, first: number, end: number, top: number, height: number}} Lane */
/** @typedef {ReturnType<typeof decode>} Data */

/** @type {(value: number, low: number, high: number) => number} */
const clamp = (value, low, high) => Math.max(low, Math.min(value, high));

/**
 * `12.5 ms` or `4 min 5 s`, exact to `precision` microseconds.
 * @param {number} us
 */
export function duration(us, precision = us / 100) {
  /** @type {(value: number, unit: number) => number} */
  const inUnit = (value, unit) => Number((value / unit).toFixed(clamp(Math.ceil(Math.log10(unit / precision)), 0, 4)));
  if (us === 0) return "0";
  if (us < 1e6) return `${inUnit(us, 1e3)} ms`;
  /** @type {[number, string][]} */
  const parts = [[Math.floor(us / 36e8), "h"], [Math.floor(us / 6e7) % 60, "min"], [inUnit(us % 6e7, 1e6), "s"]];
  return parts.filter(([value]) => value > 0).flat().join(" ");
}

/**
 * The bars of a lane are `first` up to `end`; they are in order and do not overlap.
 * @param {ArrayBuffer} buffer
 */
export function decode(buffer) {
  const count = new DataView(buffer).getUint32(0, true);
  /** @type {{unit_us: number, groups: Group[], names: string[], hashes: string[]}} */
  const { unit_us: unit, groups, names, hashes } = JSON.parse(new TextDecoder().decode(new Uint8Array(buffer, 4 + 11 * count)));
  const times = new Uint32Array(buffer, 4, 2 * count);
  const laneOf = new Uint16Array(buffer, 4 + 8 * count, count);
  const marks = new Uint8Array(buffer, 4 + 10 * count, count);
  const kinds = marks.map((mark) => mark & ~ON_PATH);
  const onPath = marks.map((mark) => mark & ON_PATH);
  const lanes = groups.flatMap((group) => Array.from({ length: group.lanes }, (_, index) => ({ group, index, first: count, end: 0, top: 0, height: 0 })));
  const starts = new Float64Array(count);
  const ends = new Float64Array(count);
  let total = MIN_SPAN_US;
  for (let bar = 0; bar < count; bar++) {
    starts[bar] = times[bar] * unit;
    ends[bar] = starts[bar] + times[count + bar] * unit;
    total = Math.max(total, ends[bar]);
    const lane = lanes[laneOf[bar]];
    lane.first = Math.min(lane.first, bar);
    lane.end = bar + 1;
  }
  return { count, total, groups, lanes, laneOf, starts, ends, kinds, onPath, names, hashes };
}

/**
 * The element that the page is known to have.
 * @template {Element} T
 * @param {ParentNode} parent
 * @param {string} selector
 * @param {new () => T} type
 */
export function child(parent, selector, type) {
  const found = parent.querySelector(selector);
  if (found instanceof type) return found;
  throw new Error(`the page lacks ${selector}`);
}

export class Chart {
  from = 0;
  span = Infinity;
  thin = false;
  /** @type {number | null} */
  selected = null;
  /** @type {number | null} */
  hovered = null;
  /** @type {Uint8Array | null} For each bar, 1 if a filter excludes it. */
  dimmed = null;
  width = MIN_WIDTH;
  height = 1;
  left = 0;
  ratio = 1;
  image = new ImageData(1, 1);
  font = "";
  colours = { background: "", text: "", muted: "", line: "" };
  backgroundPixel = 0;
  /** @type {Uint32Array[]} The colour of each kind, then its dimmed colour. */
  barPixels = [];
  #frame = 0;

  /**
   * @param {HTMLElement} root
   * @param {Data} data
   */
  constructor(root, data) {
    this.root = root;
    this.data = data;
    this.viewport = child(root, ".viewport", HTMLElement);
    this.content = child(root, ".viewport > div", HTMLElement);
    this.canvas = child(root, "canvas", HTMLCanvasElement);
    this.context = /** @type {CanvasRenderingContext2D} */ (this.canvas.getContext("2d", { alpha: false }));
  }

  /**
   * Shows other data. A chart that showed the whole build still does.
   * @param {Data} data
   */
  show(data) {
    if (this.span >= this.data.total) this.span = Infinity;
    this.data = data;
    this.selected = this.hovered = this.dimmed = null;
    this.readColours();
    this.layOut();
  }

  layOut() {
    let y = AXIS;
    for (const group of this.data.groups) {
      group.top = y;
      group.laneHeight = this.thin && ["worker", "thread"].includes(group.role) ? THIN_LANE : LANE;
      y += Math.max(LANE, group.lanes * group.laneHeight) + 2 * GROUP_PADDING;
      group.bottom = y;
    }
    for (const lane of this.data.lanes) {
      lane.height = lane.group.laneHeight;
      lane.top = lane.group.top + GROUP_PADDING + lane.index * lane.height;
    }
    this.content.style.height = `${y}px`;
    this.width = Math.max(MIN_WIDTH, this.viewport.clientWidth);
    this.height = Math.max(1, this.viewport.clientHeight);
    this.left = this.width < 600 ? 92 : 176;
    this.ratio = devicePixelRatio;
    this.canvas.style.height = `${this.height}px`;
    this.canvas.width = Math.ceil(this.width * this.ratio);
    this.canvas.height = Math.ceil(this.height * this.ratio);
    this.image = this.context.createImageData(this.canvas.width, this.canvas.height);
    this.setRange(this.from, this.span);
    // Resizing has cleared the canvas.
    this.#draw();
  }

  readColours() {
    const frame = getComputedStyle(child(this.root, ".readout", HTMLElement));
    const body = getComputedStyle(document.body);
    const { fontSize, fontFamily } = getComputedStyle(this.canvas);
    this.font = `${fontSize} ${fontFamily}`;
    this.colours = { background: body.backgroundColor, text: body.color, muted: frame.color, line: frame.borderTopColor };
    const probe = /** @type {OffscreenCanvasRenderingContext2D} */ (new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true }));
    /** @type {(colour: string, opacity: number) => number} */
    const pixel = (colour, opacity) => {
      for (const [fillStyle, globalAlpha] of [[body.backgroundColor, 1], [colour, opacity]]) {
        Object.assign(probe, { fillStyle, globalAlpha }).fillRect(0, 0, 1, 1);
      }
      return new Uint32Array(probe.getImageData(0, 0, 1, 1).data.buffer)[0];
    };
    const kinds = Array.from({ length: KINDS }, (_, kind) => {
      const entry = this.root.querySelector(`.kind-${kind}`);
      return entry ? getComputedStyle(entry, "::before").backgroundColor : frame.borderTopColor;
    });
    this.backgroundPixel = pixel(body.backgroundColor, 1);
    this.barPixels = [1, 0.2].map((opacity) => Uint32Array.from(kinds, (colour) => pixel(colour, opacity)));
    this.redraw();
  }

  get scale() {
    return (this.width - this.left) / this.span;
  }

  /** @param {number} us */
  x(us) {
    return this.left + (us - this.from) * this.scale;
  }

  /** @param {number} x */
  timeAt(x) {
    return this.from + (x - this.left) / this.scale;
  }

  /**
   * @param {number} from
   * @param {number} span
   */
  setRange(from, span) {
    this.span = clamp(span, MIN_SPAN_US, this.data.total);
    this.from = clamp(from, 0, this.data.total - this.span);
    this.redraw();
  }

  /** @param {number} pixels */
  pan(pixels) {
    this.setRange(this.from + pixels / this.scale, this.span);
  }

  /** @param {number} factor */
  zoom(factor, around = this.from + this.span / 2) {
    const span = clamp(this.span / factor, MIN_SPAN_US, this.data.total);
    this.setRange(around - ((around - this.from) * span) / this.span, span);
  }

  /**
   * The first bar of a lane that ends after `us`, or the lane's `end`.
   * @param {Lane} lane
   * @param {number} us
   */
  barAfter(lane, us) {
    let { first: low, end: high } = lane;
    while (low < high) {
      const middle = (low + high) >>> 1;
      if (this.data.ends[middle] > us) high = middle;
      else low = middle + 1;
    }
    return low;
  }

  /**
   * @param {number} x
   * @param {number} y
   */
  barAt(x, y) {
    const top = y + this.viewport.scrollTop;
    const lane = this.data.lanes.find((lane) => lane.top <= top && top < lane.top + lane.height);
    if (!lane || x < this.left || y < AXIS) return null;
    const bar = this.barAfter(lane, this.timeAt(x - 1));
    return bar < lane.end && this.data.starts[bar] <= this.timeAt(x + 1) ? bar : null;
  }

  /** @param {number} bar */
  reveal(bar) {
    const { starts, ends, lanes, laneOf } = this.data;
    const { top, height } = lanes[laneOf[bar]];
    this.viewport.scrollTop = clamp(this.viewport.scrollTop, top + height - this.height, top - AXIS);
    if (ends[bar] < this.from || starts[bar] > this.from + this.span) this.setRange(starts[bar] - this.span / 2, this.span);
  }

  redraw() {
    this.#frame ||= requestAnimationFrame(() => this.#draw());
  }

  #draw() {
    cancelAnimationFrame(this.#frame);
    this.#frame = 0;
    const { context } = this;
    const scroll = this.viewport.scrollTop;
    const pixels = new Uint32Array(this.image.data.buffer).fill(this.backgroundPixel);
    const visible = this.data.lanes.filter(({ top }) => top > scroll && top < scroll + this.height);
    const labelled = visible.flatMap((lane) => this.#paintLane(pixels, lane, scroll));
    context.putImageData(this.image, 0, 0);
    context.setTransform(this.ratio, 0, 0, this.ratio, 0, -scroll * this.ratio);
    Object.assign(context, { font: this.font, textBaseline: "middle", fillStyle: this.colours.text, strokeStyle: this.colours.text });
    for (const bar of labelled) {
      const [x, y, width] = this.#box(bar);
      this.#label(this.data.names[bar], x + 4, y + LANE / 2, width - 8);
    }
    for (const bar of [this.selected, this.hovered]) {
      if (bar !== null && this.#box(bar)[2] > 0) context.strokeRect(...this.#box(bar));
    }
    this.#drawGroups(scroll);
    context.translate(0, scroll);
    this.#drawPhases();
    this.#drawAxis();
  }

  /**
   * Returns the bars that have room for a label.
   * @param {Uint32Array} pixels
   * @param {Lane} lane
   * @param {number} scroll
   */
  #paintLane(pixels, lane, scroll) {
    const { starts, ends, kinds, onPath } = this.data;
    const { from, ratio, dimmed, barPixels } = this;
    const { width, height } = this.image;
    const top = Math.round((lane.top - scroll) * ratio);
    const bottom = Math.min(height, Math.round((lane.top + lane.height - 1 - scroll) * ratio));
    const left = Math.round(this.left * ratio);
    const row = pixels.subarray(top * width + left, (top + 1) * width);
    const scale = this.scale * ratio;
    const until = from + this.span;
    const labelled = [];
    const marked = [];
    // Where bars share a pixel, one that failed, is critical or is highlighted stays visible.
    let reserved = 0;
    for (let bar = this.barAfter(lane, from); bar < lane.end && starts[bar] < until; bar++) {
      const start = Math.max(0, Math.floor((starts[bar] - from) * scale));
      let end = clamp(Math.floor((ends[bar] - from) * scale), start + 1, row.length);
      if (end - start > 3 * ratio) end--;
      const dim = dimmed ? dimmed[bar] : 0;
      const colour = barPixels[dim][kinds[bar]];
      for (let x = Math.max(start, reserved); x < end; x++) row[x] = colour;
      if (dimmed ? !dim : kinds[bar] === FAILED || onPath[bar]) reserved = end;
      if (onPath[bar]) marked.push({ start, end, colour: barPixels[dim][CRITICAL] });
      if (!dim && lane.height === LANE && end - start > MIN_LABEL_WIDTH * ratio) labelled.push(bar);
    }
    for (let y = top + 1; y < bottom; y++) pixels.set(row, y * width + left);
    for (let y = Math.max(top, bottom - Math.round(PATH_MARK * ratio)); y < bottom; y++) {
      for (const { start, end, colour } of marked) pixels.fill(colour, y * width + left + start, y * width + left + end);
    }
    return labelled;
  }

  /**
   * @param {number} bar
   * @returns {[number, number, number, number]}
   */
  #box(bar) {
    const { starts, ends, lanes, laneOf } = this.data;
    const { top, height } = lanes[laneOf[bar]];
    const left = Math.max(this.left, this.x(starts[bar]));
    return [left, top, Math.min(this.width, this.x(ends[bar])) - left, height - 1];
  }

  /**
   * A label or path that does not fit is reduced to its last part. A final number stays.
   * @param {string} text
   * @param {number} x
   * @param {number} y
   * @param {number} width
   */
  #label(text, x, y, width) {
    const fitting = Math.floor((text.length * width) / this.context.measureText(text).width);
    let shown = text.length > fitting ? text.replace(/^\S*\/.*[/: ](?=.)/, "") : text;
    const [number] = shown.match(/\d{0,3}$/) ?? [""];
    if (shown.length > fitting) shown = `${shown.slice(0, Math.max(1, fitting - 2 - number.length))}…${number}`;
    if (text) this.context.fillText(shown, x, y, width);
  }

  /** @param {number} scroll */
  #drawGroups(scroll) {
    const { context, colours } = this;
    const middle = GROUP_PADDING + LANE / 2;
    for (const { name, role, top, bottom } of this.data.groups) {
      if (bottom < scroll || top > scroll + this.height) continue;
      context.fillStyle = colours.line;
      context.fillRect(0, top - 1, this.width, 1);
      context.fillStyle = role === "thread" ? colours.muted : colours.text;
      this.#label(name, 12, clamp(scroll + AXIS + middle, top + middle, bottom - middle), this.left - 16);
    }
  }

  // The borders between Bazel's phases run through all lanes.
  #drawPhases() {
    const { context } = this;
    const [lane] = this.data.lanes;
    if (lane?.group.role !== "phases") return;
    Object.assign(context, { fillStyle: this.colours.muted, globalAlpha: 0.2 });
    for (const start of this.data.starts.subarray(lane.first, lane.end)) {
      if (start > this.from) context.fillRect(Math.floor(this.x(start)) - 1, AXIS, 1, this.height);
    }
    context.globalAlpha = 1;
  }

  #drawAxis() {
    const { context, colours } = this;
    const least = MIN_TICK_DISTANCE / this.scale;
    const step = TICKS_US.find((step) => step >= least) ?? Math.ceil(least / 36e8) * 36e8;
    context.fillStyle = colours.background;
    context.fillRect(0, 0, this.width, AXIS);
    context.fillStyle = colours.line;
    context.fillRect(0, AXIS - 1, this.width, 1);
    for (let tick = Math.ceil(this.from / step); this.x(tick * step) < this.width; tick++) {
      const x = Math.round(this.x(tick * step));
      const text = duration(tick * step, step);
      context.fillStyle = colours.line;
      context.fillRect(x, 6, 1, AXIS - 6);
      context.fillStyle = colours.muted;
      if (x + 8 + context.measureText(text).width < this.width) context.fillText(text, x + 5, AXIS / 2 + 1);
    }
  }
}
