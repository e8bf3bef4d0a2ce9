/** Draws the map's points on a canvas, and handles panning, zooming, hovering and selecting. */

import { h } from "../../lib/dom.js";

/** @typedef {{x: number[], y: number[]}} Points Coordinates in [0, 1]. */
/** @typedef {{colour: string, members: number[]}} Group `colour` is CSS, and may name a variable. */
/** @typedef {{point: number, label: string}} Pin */
/**
 * @typedef {object} Listeners
 * @property {(point: number, x: number, y: number) => void} onHover The point is -1 if there is none.
 * @property {(point: number) => void} onOpen
 * @property {(points: number[]) => void} onSelect
 */

const ZOOM_MAX = 400;
const HOVER_PX = 10;
const DRAG_PX = 4;
/** With more points in view, they are written to the pixels as squares, which is several times faster. */
const DISCS_MAX = 12_000;

export class MapCanvas {
  /** @type {Group[]} */
  groups = [];
  /** @type {Pin[]} */
  pins = [];
  /** @type {Set<number>} */
  selection = new Set();
  /** Whether dragging selects instead of panning. Holding Shift does the same. */
  isSelecting = false;
  /** The point of the map at the canvas's centre, and the magnification. */
  #view = { x: 0.5, y: 0.5, zoom: 1 };
  /** @type {{fromX: number, fromY: number, x: number, y: number, selects: boolean, hasMoved: boolean} | null} */
  #drag = null;
  #hovered = -1;
  #isScheduled = false;
  #points;
  #listeners;

  /**
   * @param {Points} points
   * @param {Listeners} listeners
   * @param {AbortSignal} signal
   */
  constructor(points, listeners, signal) {
    this.#points = points;
    this.#listeners = listeners;
    this.element = h("canvas", {
      tabindex: 0,
      role: "application",
      "aria-label": "Map of the vectors. Arrow keys pan, plus and minus zoom, and Enter lists the rows in view.",
      onpointerdown: this.#onPointerDown,
      onpointermove: this.#onPointerMove,
      onpointerup: this.#onPointerUp,
      onpointercancel: this.#onPointerLeave,
      onpointerleave: this.#onPointerLeave,
      onkeydown: this.#onKeyDown,
    });
    this.element.addEventListener("wheel", this.#onWheel, { passive: false });
    const observer = new ResizeObserver(this.redraw);
    observer.observe(this.element);
    signal.addEventListener("abort", () => observer.disconnect());
    addEventListener("themechange", this.redraw, { signal });
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", this.redraw, { signal });
  }

  /** Draw in the next frame. */
  redraw = () => {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    requestAnimationFrame(() => {
      this.#isScheduled = false;
      this.#draw();
    });
  };

  /**
   * Zoom about a position, given in pixels from the canvas's centre.
   * @param {number} factor
   */
  zoom(factor, x = 0, y = 0) {
    this.#pan(-x, -y);
    this.#view.zoom = Math.min(ZOOM_MAX, Math.max(0.5, this.#view.zoom * factor));
    this.#pan(x, y);
  }

  fit() {
    this.#view = { x: 0.5, y: 0.5, zoom: 1 };
    this.redraw();
  }

  /** Return the transform from the map to pixels: `left + x * scale`, `top + y * scale`. */
  #transform() {
    const { clientWidth: width, clientHeight: height } = this.element;
    const scale = 0.96 * Math.min(width, height) * this.#view.zoom;
    return { width, height, scale, left: width / 2 - this.#view.x * scale, top: height / 2 - this.#view.y * scale };
  }

  /** @type {(x: number, y: number) => void} */
  #pan = (x, y) => {
    const { scale } = this.#transform();
    this.#view.x -= x / scale;
    this.#view.y -= y / scale;
    this.redraw();
  };

  /** @type {(x1: number, y1: number, x2: number, y2: number) => number[]} Return the points in a rectangle of pixels. */
  #within = (x1, y1, x2, y2) => {
    const { scale, left, top } = this.#transform();
    const [low, high] = [Math.min(x1, x2), Math.max(x1, x2)].map((x) => (x - left) / scale);
    const [upper, lower] = [Math.min(y1, y2), Math.max(y1, y2)].map((y) => (y - top) / scale);
    const { x, y } = this.#points;
    const found = [];
    for (let point = 0; point < x.length; point++) {
      if (x[point] >= low && x[point] <= high && y[point] >= upper && y[point] <= lower) found.push(point);
    }
    return found;
  };

  /** @param {PointerEvent} event */
  #nearest({ offsetX: x, offsetY: y }) {
    const { scale, left, top } = this.#transform();
    /** @param {number} point */
    const distance = (point) =>
      Math.hypot(left + this.#points.x[point] * scale - x, top + this.#points.y[point] * scale - y);
    const near = this.#within(x - HOVER_PX, y - HOVER_PX, x + HOVER_PX, y + HOVER_PX);
    return near.reduce((best, point) => (distance(point) < distance(best) ? point : best), near[0] ?? -1);
  }

  /** @type {(point: number, x?: number, y?: number) => void} */
  #hover = (point, x = 0, y = 0) => {
    if (point !== this.#hovered) this.redraw();
    this.#hovered = point;
    this.#listeners.onHover(point, x, y);
  };

  /** @param {PointerEvent} event */
  #onPointerDown = ({ offsetX: x, offsetY: y, pointerId, shiftKey, button }) => {
    if (button !== 0) return;
    this.element.setPointerCapture(pointerId);
    this.#drag = { fromX: x, fromY: y, x, y, selects: shiftKey || this.isSelecting, hasMoved: false };
  };

  /** @param {PointerEvent} event */
  #onPointerMove = (event) => {
    const { offsetX: x, offsetY: y } = event;
    const drag = this.#drag;
    this.#hover(drag ? -1 : this.#nearest(event), x, y);
    if (!drag) return;
    if (!drag.selects) this.#pan(x - drag.x, y - drag.y);
    Object.assign(drag, { x, y, hasMoved: drag.hasMoved || Math.hypot(x - drag.fromX, y - drag.fromY) > DRAG_PX });
    this.redraw();
  };

  /** @param {PointerEvent} event */
  #onPointerUp = (event) => {
    const drag = this.#drag;
    this.#drag = null;
    if (drag?.hasMoved && drag.selects) this.#listeners.onSelect(this.#within(drag.fromX, drag.fromY, drag.x, drag.y));
    else if (drag && !drag.hasMoved && this.#nearest(event) >= 0) this.#listeners.onOpen(this.#nearest(event));
    this.redraw();
  };

  #onPointerLeave = () => {
    this.#drag = null;
    this.#hover(-1);
  };

  /** @param {WheelEvent} event */
  #onWheel = (event) => {
    event.preventDefault();
    const { width, height } = this.#transform();
    const pixels = event.deltaY * (event.deltaMode ? 30 : 1);
    this.#hover(-1);
    this.zoom(Math.exp(-pixels / (event.ctrlKey ? 100 : 400)), event.offsetX - width / 2, event.offsetY - height / 2);
  };

  /** @param {KeyboardEvent} event */
  #onKeyDown = (event) => {
    const { width, height } = this.#transform();
    /** @type {Record<string, () => void>} */
    const actions = {
      ArrowLeft: () => this.#pan(60, 0),
      ArrowRight: () => this.#pan(-60, 0),
      ArrowUp: () => this.#pan(0, 60),
      ArrowDown: () => this.#pan(0, -60),
      "+": () => this.zoom(1.5),
      "=": () => this.zoom(1.5),
      "-": () => this.zoom(1 / 1.5),
      0: () => this.fit(),
      Enter: () => this.#listeners.onSelect(this.#within(0, 0, width, height)),
      Escape: () => this.#listeners.onSelect([]),
    };
    if (!actions[event.key] || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    actions[event.key]();
  };

  /** @param {string} colour Resolve variables and `light-dark()`, which a canvas does not understand. */
  #resolved(colour) {
    this.element.style.color = colour;
    return getComputedStyle(this.element).color;
  }

  #draw() {
    const { width, height, scale, left, top } = this.#transform();
    const { element } = this;
    const [pixelsWide, pixelsHigh] = [width, height].map((size) => Math.round(size * devicePixelRatio));
    if (element.width !== pixelsWide || element.height !== pixelsHigh)
      Object.assign(element, { width: pixelsWide, height: pixelsHigh });
    const pen = element.getContext("2d");
    if (!pen) return;
    pen.setTransform(devicePixelRatio, 0, 0, devicePixelRatio, 0, 0);
    pen.clearRect(0, 0, width, height);
    const { x, y } = this.#points;
    const radius = Math.min(
      5,
      Math.max(0.8, (0.22 * Math.sqrt(scale * Math.min(width, height))) / Math.sqrt(x.length)),
    );
    const image = this.#within(0, 0, width, height).length > DISCS_MAX && pen.createImageData(pixelsWide, pixelsHigh);
    const square = image && squareWriter(image, radius);
    for (const { colour, members } of this.groups) {
      const resolved = this.#resolved(colour);
      const [red, green, blue] = resolved.match(/[\d.]+/g)?.map(Number) ?? [];
      const rgb = red | (green << 8) | (blue << 16);
      pen.fillStyle = resolved;
      for (const point of members) {
        const px = left + x[point] * scale;
        const py = top + y[point] * scale;
        if (px < -radius || py < -radius || px > width + radius || py > height + radius) continue;
        const opacity = this.selection.size && !this.selection.has(point) ? 0.15 : 0.85;
        if (square) {
          square(px, py, rgb | ((255 * opacity) << 24));
        } else {
          pen.globalAlpha = opacity;
          disc(pen, px, py, radius);
        }
      }
    }
    if (image) pen.putImageData(image, 0, 0);
    this.#drawMarks(pen, radius);
  }

  /**
   * Draw the pins, the hovered point and the selection's rectangle.
   * @param {CanvasRenderingContext2D} pen
   * @param {number} radius
   */
  #drawMarks(pen, radius) {
    const { scale, left, top } = this.#transform();
    const [ink, paper] = [this.#resolved("var(--text)"), this.#resolved("var(--surface)")];
    const font = `600 10px ${getComputedStyle(this.element).fontFamily}`;
    Object.assign(pen, { globalAlpha: 1, font, textAlign: "center", textBaseline: "middle", lineWidth: 1.5 });
    const hovered = this.#hovered < 0 ? [] : [{ point: this.#hovered, label: "" }];
    for (const { point, label } of [...this.pins.toReversed(), ...hovered]) {
      const [x, y] = [left + this.#points.x[point] * scale, top + this.#points.y[point] * scale];
      Object.assign(pen, { fillStyle: label ? ink : "transparent", strokeStyle: label ? paper : ink });
      disc(pen, x, y, label ? 9 : radius + 3);
      pen.stroke();
      pen.fillStyle = paper;
      pen.fillText(label, x, y + 0.5);
    }
    const drag = this.#drag;
    if (!drag?.selects) return;
    pen.strokeStyle = this.#resolved("var(--accent)");
    pen.strokeRect(drag.fromX, drag.fromY, drag.x - drag.fromX, drag.y - drag.fromY);
  }
}

/**
 * Return a function that fills the square around a position, given in CSS pixels, with a little-endian RGBA value.
 * @param {ImageData} image
 * @param {number} radius
 * @returns {(x: number, y: number, rgba: number) => void}
 */
function squareWriter({ data, width, height }, radius) {
  const pixels = new Int32Array(data.buffer);
  const ratio = devicePixelRatio;
  const side = Math.max(1, Math.round(2 * radius * ratio));
  return (x, y, rgba) => {
    const left = Math.round((x - radius) * ratio);
    const top = Math.round((y - radius) * ratio);
    for (let row = Math.max(0, top); row < Math.min(height, top + side); row++) {
      for (let column = Math.max(0, left); column < Math.min(width, left + side); column++)
        pixels[row * width + column] = rgba;
    }
  };
}

/** @type {(pen: CanvasRenderingContext2D, x: number, y: number, radius: number) => void} */
const disc = (pen, x, y, radius) => {
  pen.beginPath();
  pen.arc(x, y, radius, 0, 2 * Math.PI);
  pen.fill();
};
