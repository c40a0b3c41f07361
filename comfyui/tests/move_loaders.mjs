// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Runs the commands of web/loaders.js in a double of ComfyUI's page. test_move_loaders.py sends the case on standard input.

import { readFileSync } from "node:fs";

let { definitions, workflow, commands, fasterHere, fileCopy } = JSON.parse(readFileSync(0, "utf8"));

let extension, toast;
globalThis.api = {
	getNodeDefs: async () => definitions,
	fetchApi: async (path) => {
		const parts = fasterHere[new URLSearchParams(path.split("?")[1]).get("model")];
		return parts ? Response.json({ keep_in_comfyui: parts, file_copy: fileCopy }) : new Response("", { status: 404 });
	},
};
globalThis.app = {
	registerExtension: (e) => (extension = e),
	graph: { serialize: () => workflow },
	loadGraphData: async (loaded) => (workflow = loaded),
	extensionManager: { toast: { add: (shown) => (toast = shown) } },
};
const source = readFileSync(new URL("../web/loaders.js", import.meta.url), "utf8").replace(/^import .*$/gm, "");
await import(`data:text/javascript,${encodeURIComponent(source)}`);

const results = [];
for (const id of commands) {
	await extension.commands.find((command) => command.id === id).function();
	results.push({ workflow, toast });
}
console.log(JSON.stringify(results));
