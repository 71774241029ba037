// Turns the leaders' counters into rates and latency quantiles, and draws them.

import { h, sum } from './dom.js';

const WINDOW_MS = 120_000;
/** Samples further apart than this are not connected, for example after the tab was hidden. */
const GAP_MS = 5_000;

export class Samples {
  #previous = null;
  #points = [];

  /** Adds the change since the previous overview. A cell counts only if it stayed in one term. */
  add({ now_ms: time, cells }) {
    const previous = this.#previous;
    this.#previous = { time, cells };
    if (!previous || time <= previous.time || time - previous.time > GAP_MS) return;
    const pairs = cells
      .map((cell, index) => [previous.cells[index], cell])
      .filter(([before, after]) => !after.error && before?.term === after.term);
    if (pairs.length === 0) return;
    const change = (value) => sum(pairs, ([before, after]) => Math.max(0, value(after) - value(before)));
    const rate = (value) => (change(value) * 1000) / (time - previous.time);
    const buckets = pairs[0][1].commits.map(([bound], at) => [bound, change((cell) => cell.commits[at][1])]);
    this.#points = this.#points.filter((point) => point.time > time - WINDOW_MS);
    const recent = [buckets, ...this.#points.filter((point) => point.time > time - GAP_MS).map((it) => it.buckets)];
    const merged = buckets.map(([bound], at) => [bound, sum(recent, (other) => other[at][1])]);
    this.#points.push({
      time,
      buckets,
      requests: rate((cell) => cell.requests),
      writes: rate((cell) => cell.committed),
      p50: quantile(merged, 0.5),
      p99: quantile(merged, 0.99),
    });
  }

  charts() {
    const perSecond = (value) => `${round(value)}/s`;
    const latency = (ms) => (ms >= 1000 ? `${round(ms / 1000)} s` : `${round(ms)} ms`);
    return h('div.columns.charts',
      this.#chart('Rate', { requests: 'Requests', writes: 'Writes' }, perSecond),
      this.#chart('Commit latency', { p50: 'Median', p99: 'p99' }, latency));
  }

  #chart(title, labels, format) {
    const [points, keys, now] = [this.#points, Object.keys(labels), this.#previous?.time];
    const top = ceiling(Math.max(1, ...points.flatMap((point) => keys.map((key) => point[key] ?? 0))));
    // The axis grows with the data, so that a new page does not show a mostly empty chart.
    const span = Math.min(WINDOW_MS, Math.max(1, Math.ceil((now - (points[0]?.time ?? now)) / 15_000)) * 15_000);
    const line = (key) => points.map((point, index) => {
      if (point[key] === null) return '';
      const before = points[index - 1];
      const isConnected = before && before[key] !== null && point.time - before.time <= GAP_MS;
      const position = `${(100 - (100 * (now - point.time)) / span).toFixed(2)} ${(100 - (100 * point[key]) / top).toFixed(2)}`;
      return isConnected ? `L${position}` : `M${position}h0`;
    }).join('');
    const latest = points.at(-1)?.time === now ? points.at(-1) : null;
    const legend = keys.map((key, index) =>
      h(`span.legend.series-${index}`, labels[key], ' ', h('b', latest?.[key] == null ? '–' : format(latest[key]))));
    return h('section.card.chart',
      h('div.heading', h('h2', title), legend),
      h('div.plot',
        h('div.y-axis', [top, top / 2].map((value) => h('span', format(value))), h('span', '0')),
        h('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': title },
          h('path.grid', { d: 'M0 0H100M0 50H100M0 100H100' }),
          keys.map((key, index) => h(`path.series-${index}`, { d: line(key) }))),
        h('div.x-axis', h('span', `${span / 1000} s ago`), h('span', 'now'))));
  }
}

/** Interpolates a quantile in milliseconds from `[upper bound in µs, count]` pairs. Null without samples. */
function quantile(buckets, fraction) {
  let rank = fraction * sum(buckets, ([, count]) => count);
  let lower = 0;
  for (const [index, [bound, count]] of buckets.entries()) {
    const upper = index === buckets.length - 1 ? lower : bound;
    if (count > 0 && rank <= count) return (lower + ((upper - lower) * rank) / count) / 1000;
    [rank, lower] = [rank - count, upper];
  }
  return null;
}

function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * [1, 2, 4, 6, 8, 10].find((step) => step * unit >= value);
}

function round(value) {
  return value.toLocaleString('en-US', { notation: 'compact', maximumSignificantDigits: value < 100 ? 2 : 3 });
}
