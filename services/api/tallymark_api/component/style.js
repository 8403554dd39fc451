// The usage component's style sheet. Greys are mixed from the page's text colour, so they suit light and dark pages alike.

export const STYLE = `
:host { display: block; container-type: inline-size; }
:host([hidden]) { display: none; }
* { box-sizing: border-box; }
h2, h3, p, ul { margin: 0; padding: 0; font: inherit; }
h2, h3, strong { font-weight: 600; }

.usage {
  --accent: var(--tallymark-accent, #5560e0);
  --warn: var(--tallymark-warning, #d98a0b);
  --bad: var(--tallymark-danger, #e5484d);
  --good: var(--tallymark-success, #2fa36b);
  --radius: var(--tallymark-radius, 10px);
  --line: var(--tallymark-border, color-mix(in srgb, currentColor 14%, transparent));
  --tint: color-mix(in srgb, currentColor 8%, transparent);
  --soft: var(--tallymark-muted, color-mix(in srgb, currentColor 72%, transparent));
  --paper: var(--tallymark-background, transparent);
  display: grid; grid-template-columns: minmax(0, 1fr); gap: 1.15em; align-content: start;
  font-size: var(--tallymark-font-size, .875em); line-height: 1.5; font-variant-numeric: tabular-nums; text-align: start; overflow-wrap: anywhere;
}
.usage.light { color-scheme: light; --ink: #17181c; --page: #f8f8fa; --paper: var(--tallymark-background, #fff); }
.usage.dark { color-scheme: dark; --ink: #ececf0; --page: #0e0f12; --paper: var(--tallymark-background, #16171b); }
.usage.light, .usage.dark { padding: 1.15em; border-radius: calc(var(--radius) * 1.5); background: var(--page); color: var(--ink); }
.soft, .facts, .axis, summary, thead { color: var(--soft); font-weight: 400; }
:focus-visible { outline: 2px solid var(--accent); outline-offset: 2px; }

.card { border: 1px solid var(--line); border-radius: var(--radius); background: var(--paper); }
.row, .metric, .bill, .message { padding: 1.3em 1.5em; }
.row + .row { border-top: 1px solid var(--line); }
.split { display: flex; flex-wrap: wrap; justify-content: space-between; align-items: baseline; gap: 0 1em; }
.title { display: flex; flex-wrap: wrap; align-items: center; gap: .15em .6em; align-self: start; }
.facts { display: flex; flex-wrap: wrap; gap: 0 1.25em; list-style: none; font-size: .93em; }
.end { text-align: end; }
.message { padding-block: 2.5em; text-align: center; }
.notice { padding: .75em 1.5em; border: 1px solid color-mix(in srgb, var(--warn) 45%, transparent); border-radius: var(--radius); background: color-mix(in srgb, var(--warn) 10%, var(--paper)); }
.status:empty { position: absolute; }
.badge { display: inline-block; padding: .05em .65em; border-radius: 1em; background: var(--tint); font-size: .86em; font-weight: 500; }
.badge:is(.warn, .bad, .good, .off)::before { content: ""; display: inline-block; width: .5em; height: .5em; margin-inline-end: .45em; vertical-align: .1em; border-radius: 50%; background: var(--tone); }
.warn { --tone: var(--warn); } .bad { --tone: var(--bad); } .good { --tone: var(--good); } .off { --tone: var(--line); }
.badge:is(.warn, .bad, .good) { background: color-mix(in srgb, var(--tone) 14%, transparent); }

.plan { display: flex; justify-content: space-between; align-items: center; gap: 1em; }
.plan.first strong { font-size: 1.55em; line-height: 1.4; letter-spacing: -.01em; }
.plan:not(.first) { padding-block: .9em; }
.button { display: inline-block; flex: none; max-width: 50%; padding: .5em 1.1em; border-radius: calc(var(--radius) * .7); background: var(--accent); color: var(--tallymark-on-accent, #fff); font-weight: 600; text-decoration: none; }
.button:hover { filter: brightness(.93); }

.allowance { display: grid; grid-template-columns: minmax(0, 1fr) minmax(0, 2.2fr); gap: .6em 2em; }
.allowance strong { font-weight: 500; }
.meter { display: block; width: 100%; height: .55em; margin: .55em 0; border-radius: 1em; background: var(--tint); fill: var(--accent); }
.meter:last-child { margin-bottom: 0; }
.meter.nearly { fill: var(--warn); }
.meter.full { fill: var(--bad); }
.meter .over { fill: var(--warn); }
.meter .held { opacity: .4; }
.estimate { margin-top: .6em; font-size: .93em; }
.estimate .badge { margin-inline-end: .25em; }
.caps, .sources { display: grid; gap: 1em; margin-top: 1.1em; padding-top: 1.1em; border-top: 1px dashed var(--line); }
.sources { gap: .35em; list-style: none; }
.sources .soft { display: inline-block; margin-inline-start: .5em; font-size: .93em; }
.count > .split { flex-wrap: nowrap; }
.count > .split > .soft { flex: none; max-width: 60%; text-align: end; }
.count .meter { height: .3em; margin: .35em 0; }
.members { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 13em), 1fr)); gap: .4em 2em; margin: .6em 0 .3em; font-size: .93em; }

.month { display: flex; align-items: center; gap: .4em; margin-top: 1em; }
.month h2 { flex: 1; font-size: 1.15em; }
button { display: grid; flex: none; place-items: center; width: 2.3em; height: 2.3em; padding: 0; border: 1px solid var(--line); border-radius: calc(var(--radius) * .7); background: var(--paper); color: inherit; font: inherit; cursor: pointer; }
button:hover { background: var(--tint); }
button[aria-disabled] { background: var(--paper); opacity: .4; cursor: default; }
button svg { width: 1em; fill: none; stroke: currentColor; stroke-width: 1.6; stroke-linecap: round; stroke-linejoin: round; }
button:dir(rtl) svg { scale: -1 1; }
.metrics { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 24em), 1fr)); gap: inherit; align-items: start; }
.figure { font-size: 1.7em; font-weight: 600; line-height: 1.35; letter-spacing: -.015em; }
.chart { display: block; width: 100%; height: 7.5em; margin-top: 2.6em; overflow: visible; direction: ltr; }
.chart line { stroke: var(--line); stroke-dasharray: 2 3; }
.chart text { fill: var(--soft); font-size: .86em; }
.chart .bar { fill: var(--accent); }
.chart .day { fill: transparent; }
.chart .pointed { display: none; fill: currentColor; text-anchor: end; }
.chart g:hover .day { fill: var(--tint); }
.chart g:hover .pointed { display: block; }
.axis { display: flex; justify-content: space-between; margin-top: .4em; font-size: .86em; direction: ltr; }
summary { width: fit-content; margin-top: .7em; padding-block: .25em; font-size: .86em; list-style: none; cursor: pointer; text-decoration: underline var(--line); text-underline-offset: .3em; }
summary::-webkit-details-marker { display: none; }

table { width: 100%; margin-top: .5em; border-collapse: collapse; color: inherit; font: inherit; }
table + h3 { margin-top: 1.5em; }
th, td { padding: .45em 0; font-weight: 400; text-align: end; vertical-align: baseline; }
tr > :first-child { text-align: start; }
tr > :not(:first-child) { padding-inline-start: 1.5em; }
td { white-space: nowrap; }
tbody tr { border-top: 1px solid var(--line); }
thead { font-size: .93em; }

.history { padding: .75em 1.5em; }
.history summary { display: flex; justify-content: space-between; align-items: center; gap: 1em; width: auto; margin: 0; color: inherit; font-size: inherit; font-weight: 600; text-decoration: none; }
.history summary::after { content: ""; flex: none; width: .5em; height: .5em; border: solid var(--soft); border-width: 0 1.5px 1.5px 0; rotate: 45deg; }
.history[open] summary::after { rotate: 225deg; }
.history th { display: flex; flex-wrap: wrap; align-items: baseline; gap: 0 1.25em; }
.history tr:last-child > * { font-weight: 600; }

.skeleton { height: 7em; border-color: transparent; background: var(--tint); }
.skeleton.tall { height: 14em; }
.unseen { position: absolute; width: 1px; height: 1px; overflow: hidden; clip-path: inset(50%); }

@container (max-width: 34em) {
  .row, .metric, .bill, .history, .notice { padding-inline: 1.1em; }
  .allowance { grid-template-columns: minmax(0, 1fr); }
  .allowance.short { grid-template-columns: minmax(0, 1fr) auto; }
  .allowance > div:first-child { display: flex; flex-wrap: wrap; justify-content: space-between; align-items: baseline; gap: 0 1em; }
  .bill thead { display: none; }
  .bill tbody tr { display: grid; padding: .6em 0; }
  .bill :is(th, td) { padding: 0; }
  .bill th { font-weight: 500; }
  .bill td[data-heading] { display: flex; justify-content: space-between; gap: 1em; padding: 0; }
  .bill td[data-heading]::before { content: attr(data-heading); color: var(--soft); }
}
@media (forced-colors: active) {
  .meter { outline: 1px solid; }
  .meter rect, .chart .bar { fill: Highlight; }
}
`;
