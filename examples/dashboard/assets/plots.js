// Draws the series that the server has put into `data-plot`.
'use strict';
{
  const drawn = new Map();
  const colour = (name) => getComputedStyle(document.body).getPropertyValue(name);

  function draw() {
    for (const box of document.querySelectorAll('.plot')) {
      drawn.get(box)?.destroy();
      drawn.delete(box);
      const { start, step, unit, lines } = JSON.parse(box.parentElement.dataset.plot);
      if (!lines.length) continue;
      const times = lines[0].values.map((_, at) => start + at * step);
      const axis = { stroke: colour('--quiet'), grid: { stroke: colour('--line'), width: 1 }, ticks: { show: false }, font: '12px system-ui' };
      const amount = (value) => (value == null ? '–' : `${Number(value.toPrecision(3))} ${unit}`);
      const clock = uPlot.fmtDate(times.length * step > 90_000 ? '{WWW} {HH}:{mm}' : '{HH}:{mm}');
      const time = (seconds) => (seconds == null ? '–' : clock(new Date(seconds * 1000)));
      const series = lines.map(({ label }, at) => {
        const stroke = colour(`--series-${at % 4}`);
        return { label, stroke, fill: `${stroke}18`, width: 2, points: { show: times.length < 70, size: 4, fill: stroke }, value: (_, value) => amount(value) };
      });
      const options = {
        width: box.clientWidth,
        height: 200,
        scales: { y: { range: (_, least, most) => [0, most * 1.15 || 1] } },
        axes: [
          { ...axis, size: 28, space: 80, values: (_, ticks) => ticks.map(time) },
          { ...axis, size: 70, values: (_, ticks) => ticks.map(amount) },
        ],
        series: [{ label: 'time', value: (_, seconds) => time(seconds) }, ...series],
      };
      drawn.set(box, new uPlot(options, [times, ...lines.map((line) => line.values)], box));
    }
  }
  draw();
  document.addEventListener('refreshed', draw);
  addEventListener('resize', draw);
  matchMedia('(prefers-color-scheme: dark)').addEventListener('change', draw);
}
