// Writes the folder `commonjs`: the modules and types of `src` for `require`, in runtimes that can't require an ES module.
// npm runs this program before it packs the package.

import { existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";

const [source, target] = ["src/", "commonjs/"].map((folder) => new URL(folder, import.meta.url));

/** Returns a module as CommonJS. Throws for a form of `import` or `export` that `src` doesn't use. */
function converted(text) {
  const exported = [];
  const body = text
    .replace(/^(import|export) \{ (.+) \} from "(.+)\.js";$/gm, (_, keyword, names, path) => {
      if (keyword === "export") exported.push(names);
      return `const { ${names} } = require("${path}.cjs");`;
    })
    .replace(/^export ((?:const|(?:async )?function|class) (\w+))/gm, (_, declaration, name) => {
      exported.push(name);
      return declaration;
    });
  const [unknown] = /^(?:import|export)\b.*/m.exec(body) ?? [];
  if (unknown) throw new Error(`this line can't be converted to CommonJS: ${unknown}`);
  return `"use strict"; ${body}\nmodule.exports = { ${exported.join(", ")} };\n`;
}

mkdirSync(new URL("models/", target), { recursive: true });
const paths = ["", "models/"].flatMap((folder) => readdirSync(new URL(folder, source)).map((name) => folder + name));
for (const name of paths.filter((one) => /\.[jt]s$/.test(one))) {
  const text = readFileSync(new URL(name, source), "utf8");
  const [file, content] = [new URL(name.replace(/\.([jt]s)$/, ".c$1"), target), name.endsWith(".js") ? converted(text) : text.replace(/ from "(.+)\.js";$/gm, ' from "$1.cjs";')];
  if (!existsSync(file) || readFileSync(file, "utf8") !== content) writeFileSync(file, content); // another npm may be packing the file
}
