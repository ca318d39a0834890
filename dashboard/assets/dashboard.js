// Draws the charts, and keeps the page current. The server renders everything else.
"use strict";

/** @typedef {{units: string, values: (number | null)[]}} Series */
/** @typedef {{times: number[], series: Record<string, Series>, problem: string | null}} MetricHistory */

const REFRESH_MS = 5000;
const FIRST_PAGE_REFRESH_MS = 1000;
const TIMEOUT_MS = 15000;
const CHART_HEIGHT = 125;
const COLOURS = ["#2a78c5", "#e0812c", "#3d9c5f"];
const BINARY_STEPS = Array.from({ length: 60 }, (_, power) => 2 ** power);
const DECIMAL_STEPS = Array.from({ length: 48 }, (_, at) => [1, 2, 5].map((digit) => Number(`${digit}e${at - 24}`))).flat();

/** @type {Map<Element, uPlot>} */
const plots = new Map();
/** The HTML in which the server has sent each block of the page. @type {WeakMap<Element, string>} */
const sentAs = new WeakMap();
const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const rangeChoice = /** @type {HTMLSelectElement} */ (document.getElementById("range"));

/** @param {string} units @returns {boolean} */
function isBytes(units) {
  return units === "B" || units === "B/s";
}

/** @param {number | null | undefined} value @param {string} units @returns {string} */
function quantity(value, units) {
  if (value === null || value === undefined) return "–";
  const [base, prefixes] = isBytes(units) ? [1024, ["", "Ki", "Mi", "Gi", "Ti", "Pi"]] : [1000, ["", "k", "M", "G", "T", "P"]];
  const isScaled = Math.abs(value) >= (isBytes(units) ? base : 10000);
  const power = isScaled ? Math.min(Math.floor(Math.log2(Math.abs(value)) / Math.log2(base)), prefixes.length - 1) : 0;
  const scaled = value / base ** power;
  const number = Math.abs(scaled) >= 100 ? Math.round(scaled) : Number(scaled.toPrecision(3));
  return isBytes(units) ? `${number} ${prefixes[power]}${units}` : `${number}${prefixes[power]} ${units}`.trim();
}

/** @param {uPlot} plot @param {number[]} ticks @returns {string[]} */
function timeLabels(plot, ticks) {
  const days = ((plot.scales.x.max ?? 0) - (plot.scales.x.min ?? 0)) / 86400;
  /** @type {Intl.DateTimeFormatOptions} */
  const format = days > 2 ? { month: "short", day: "numeric" } : { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
  return ticks.map((seconds) => new Date(seconds * 1000).toLocaleString([], format));
}

/** Values without units are mostly counts, so their ticks are whole numbers. @param {number} span @returns {number[]} */
function plainSteps(span) {
  return DECIMAL_STEPS.filter((step) => step >= 1 || span < 1);
}

/** @param {HTMLElement} area @param {string[]} labels @returns {uPlot} */
function createPlot(area, labels) {
  const units = () => area.dataset.units ?? "";
  const style = getComputedStyle(document.body);
  const lines = { stroke: style.getPropertyValue("--line"), width: 1 };
  const axis = { stroke: style.getPropertyValue("--faint"), font: "11px system-ui, sans-serif", grid: lines, ticks: { show: false } };
  /** @type {(label: string, at: number) => uPlot.Series} */
  const series = (label, at) => ({
    label,
    stroke: COLOURS[at],
    fill: at === 0 ? `${COLOURS[at]}26` : undefined,
    width: 1.5,
    // A value between two gaps has no line.
    points: { show: false, size: 4, filter: (plot, index) => lonelyPoints(plot.data[index]) },
    // Without the cursor, the legend shows the latest value.
    value: (plot, value, index, cursor) => quantity(cursor === null ? Array.from(plot.data[index] ?? []).findLast((one) => one !== null) : value, units()),
  });
  /** @type {uPlot.Options} */
  const options = {
    width: area.clientWidth,
    height: CHART_HEIGHT,
    padding: [8, 18, 0, 0],
    cursor: { y: false, drag: { x: false, y: false } },
    scales: { y: { range: (_, min, max) => [Math.min(0, min ?? 0), max > 0 ? max * 1.08 : 1] } },
    axes: [
      { ...axis, size: 22, space: 60, values: timeLabels },
      {
        ...axis,
        size: 56,
        space: 24,
        incrs: (_plot, _axis, min, max) => (isBytes(units()) ? BINARY_STEPS : units() === "" ? plainSteps(max - min) : DECIMAL_STEPS),
        values: (_, ticks) => ticks.map((tick) => quantity(tick, isBytes(units()) ? "B" : units() === "%" ? "%" : "")),
      },
    ],
    series: [{}, ...labels.map(series)],
  };
  return new uPlot(options, [[], ...labels.map(() => [])], area);
}

/** @param {ArrayLike<number | null | undefined>} values @returns {number[]} */
function lonelyPoints(values) {
  const has = (/** @type {number} */ at) => typeof values[at] === "number";
  return Array.from(values, (_, at) => at).filter((at) => has(at) && !has(at - 1) && !has(at + 1));
}

/** @param {HTMLElement} figure @param {MetricHistory} history @returns {void} */
function draw(figure, history) {
  /** @type {[string, string][]} */
  const wanted = JSON.parse(figure.dataset.series ?? "[]");
  const found = wanted.map(([name]) => (Object.hasOwn(history.series, name) ? history.series[name] : undefined));
  const area = /** @type {HTMLElement} */ (figure.querySelector(".plot"));
  const remark = /** @type {HTMLElement} */ (figure.querySelector("small"));
  const hasValues = found.some((series) => series?.values.some((value) => value !== null));
  remark.textContent = history.problem ? "out of date" : hasValues ? "" : "no values";
  remark.title = history.problem ?? "";
  const units = found.find(Boolean)?.units ?? "";
  if (area.dataset.units !== units) {
    removePlot(area);
    area.dataset.units = units;
  }
  const plot = plots.get(area) ?? createPlot(area, wanted.map(([, label]) => label));
  plots.set(area, plot);
  plot.setData([history.times, ...found.map((series) => series?.values ?? history.times.map(() => null))]);
}

/** @param {Element} area @returns {void} */
function removePlot(area) {
  plots.get(area)?.destroy();
  plots.delete(area);
}

/** @param {ParentNode} root @returns {HTMLElement[]} */
function figuresIn(root) {
  return Array.from(root.querySelectorAll("figure"));
}

/** @param {string} path @returns {Promise<Response>} */
function get(path) {
  // `fetch` rejects a URL with a password, and the page's own may have one.
  return fetch(location.origin + path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
}

/** @returns {Promise<void>} */
async function updateCharts() {
  const range = rangeChoice.value;
  const sources = new Set(figuresIn(document).map((figure) => figure.dataset.source ?? ""));
  const update = async (/** @type {string} */ source) => {
    /** @type {MetricHistory} */
    const history = await (await get(`/series?${new URLSearchParams({ source, range })}`)).json();
    if (range !== rangeChoice.value) return;
    figuresIn(document).filter((figure) => figure.dataset.source === source).forEach((figure) => draw(figure, history));
  };
  await Promise.all(Array.from(sources, update));
}

/** @param {ParentNode} root @returns {Element[]} */
function tablesIn(root) {
  return Array.from(root.querySelectorAll("main > table"));
}

/** The table of a new page that has the same columns. @param {Element} table @param {ParentNode} fresh @returns {Element | undefined} */
function successorOf(table, fresh) {
  const isAlike = (/** @type {Element} */ other) => other.querySelector("tr")?.textContent === table.querySelector("tr")?.textContent;
  return tablesIn(fresh).filter(isAlike)[tablesIn(document).filter(isAlike).indexOf(table)];
}

/** Replaces the blocks that have changed. The others keep their charts and their selected text. @returns {Promise<void>} */
async function updatePage() {
  const fresh = new DOMParser().parseFromString(await (await get(location.pathname + location.search)).text(), "text/html");
  const freshMain = fresh.querySelector("main");
  if (!freshMain) throw new Error("the answer is not a page");
  // A table changes with nearly every update, so one with selected text stays in the place of its successor.
  const selection = getSelection();
  const selected = tablesIn(document).filter((table) => selection?.isCollapsed === false && selection.containsNode(table, true));
  const successors = selected.map((table) => successorOf(table, fresh));
  const focused = document.activeElement?.closest("a")?.getAttribute("href");
  const old = Array.from(main.children).filter((block) => !selected.includes(block));
  const blocks = Array.from(freshMain.children, (block) => {
    const at = old.findIndex((one) => sentAs.get(one) === block.outerHTML);
    sentAs.set(block, block.outerHTML);
    return selected[successors.indexOf(block)] ?? (at < 0 ? block : old.splice(at, 1)[0]);
  });
  const isPaused = selected.some((table, at) => successors[at] && sentAs.get(table) !== sentAs.get(successors[at]));
  document.getElementById("paused")?.toggleAttribute("hidden", !isPaused);
  const scrolled = scrollY;
  Array.from(main.children).filter((block) => !blocks.includes(block)).forEach((block) => block.remove());
  blocks.forEach((block, at) => {
    if (main.children.item(at) !== block) main.insertBefore(block, main.children.item(at));
  });
  main.className = freshMain.className;
  if (scrollY !== scrolled) scrollTo({ top: scrolled });
  const header = fresh.querySelector("header");
  if (header && !header.isEqualNode(document.querySelector("header"))) document.querySelector("header")?.replaceWith(header);
  if (document.activeElement === document.body) Array.from(document.links).find((link) => link.getAttribute("href") === focused)?.focus({ preventScroll: true });
  rangeChoice.parentElement?.toggleAttribute("hidden", figuresIn(main).length === 0);
  Array.from(plots.keys()).filter((area) => !area.isConnected).forEach(removePlot);
}

/** Shows a banner while the server fails. @param {() => Promise<void>} work @returns {Promise<void>} */
async function attempt(work) {
  const failure = await work().then(() => "", String);
  const banner = /** @type {HTMLElement} */ (document.getElementById("offline"));
  banner.hidden = failure === "";
  banner.title = failure;
  document.body.classList.toggle("offline", failure !== "");
}

/** @param {() => Promise<void>} update @param {number} pauseMs @returns {Promise<never>} */
async function repeat(update, pauseMs) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    if (!document.hidden) await attempt(update);
  }
}

const lastRange = sessionStorage.getItem("range");
if (Array.from(rangeChoice.options).some((option) => option.value === lastRange)) rangeChoice.value = lastRange ?? "";
rangeChoice.addEventListener("change", () => {
  sessionStorage.setItem("range", rangeChoice.value);
  void attempt(updateCharts);
});
// A hidden page is not updated, so it is grey until the first update after its return.
document.addEventListener("visibilitychange", () => {
  document.body.classList.add("offline");
  if (!document.hidden) void attempt(updatePage);
});
addEventListener("resize", () => plots.forEach((plot, area) => plot.setSize({ width: area.clientWidth, height: CHART_HEIGHT })));
Array.from(main.children).forEach((block) => sentAs.set(block, block.outerHTML));
void repeat(updatePage, location.pathname === "/" ? FIRST_PAGE_REFRESH_MS : REFRESH_MS);
void attempt(updateCharts).then(() => repeat(updateCharts, REFRESH_MS));
