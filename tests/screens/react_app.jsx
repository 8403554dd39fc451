// A React application that the tests control: `show(props)` renders the element, `showManual()` the manual's component, `show(null)` nothing.

import { StrictMode } from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";
import { Usage } from "manual";

const root = createRoot(document.querySelector("#root"));
const render = (content) => flushSync(() => root.render(<StrictMode>{content}</StrictMode>));

window.show = (props) => render(props && <tallymark-usage {...props} />);
window.showManual = () => render(<Usage />);
