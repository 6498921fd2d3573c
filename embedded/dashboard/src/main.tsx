// The entry point. The shared style sheets come first, so that those of the pages override them.
import "./ui/base.css";
import "./ui/controls.css";
import "./ui/components.css";
import { createRoot } from "react-dom/client";
import { App } from "./app/App";

createRoot(document.body.querySelector("#root") ?? document.body).render(<App />);
