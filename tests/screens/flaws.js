// Returns what looks wrong on the page: sideways scrolling, and text that is cut, overlaps other text, or has too little contrast.
(() => {
  const flaws = new Set();
  const root = document.documentElement;
  if (root.scrollWidth > root.clientWidth) flaws.add(`the page scrolls sideways by ${root.scrollWidth - root.clientWidth} px`);

  const channels = (colour) => colour.match(/[\d.]+/g).map(Number);
  const light = (colour) => channels(colour).slice(0, 3).map((value) => value / 255).map((value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4))
    .reduce((sum, value, place) => sum + value * [0.2126, 0.7152, 0.0722][place], 0.05);
  const behind = (element) => {
    const colour = getComputedStyle(element).backgroundColor;
    return channels(colour)[3] === 0 ? behind(element.parentElement) : colour;
  };

  const dialog = document.querySelector("dialog[open]"); // it covers the page
  dialog?.scrollTo(0, 0);
  const boxes = [];
  const texts = document.createTreeWalker(dialog ?? document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const [text, element] = [texts.currentNode.data.trim().slice(0, 40), texts.currentNode.parentElement];
    if (!text || element.closest(".skip, select, noscript") || !element.checkVisibility({ visibilityProperty: true })) continue;
    const [low, high] = [getComputedStyle(element).color, behind(element)].map(light).sort((one, other) => one - other);
    if (high / low < 4.5) flaws.add(`"${text}" has a contrast of ${(high / low).toFixed(2)}`);
    const range = document.createRange();
    range.selectNodeContents(texts.currentNode);
    const isBroken = new Set([...range.getClientRects()].map((box) => box.top)).size > 1; // a styled first letter has a box of its own
    if (isBroken && /^[\d.,]+$/.test(text)) flaws.add(`the number "${text}" is broken`);
    if (isBroken && /^\w{1,13}$/.test(text)) flaws.add(`the word "${text}" is broken`);
    const frame = element.closest(".sideways > table, .scroll, section, dialog, header, main").getBoundingClientRect();
    for (const box of range.getClientRects()) {
      if (box.right > frame.right + 1 || box.left < frame.left - 1) flaws.add(`"${text}" is cut, or leaves its frame`);
      if (box.width > 1) boxes.push({ text, box });
    }
  }

  boxes.sort((one, other) => one.box.top - other.box.top);
  boxes.forEach((one, place) => {
    for (let next = place + 1; next < boxes.length && boxes[next].box.top < one.box.bottom - 4; next++) {
      const other = boxes[next];
      const isApart = Math.min(one.box.right, other.box.right) - Math.max(one.box.left, other.box.left) < 2;
      if (!isApart) flaws.add(`"${one.text}" overlaps "${other.text}"`);
    }
  });
  return [...flaws];
})();
