// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The part of ComfyUI's module scripts/app.js that the typed scripts use.

interface SidebarTab {
  id: string;
  type: "custom";
  icon: string;
  title: string;
  tooltip: string;
  render(container: HTMLElement): void;
  destroy(): void;
}

export interface GraphNode {
  title: string;
  setDirtyCanvas(foreground: boolean, background: boolean): void;
}

interface Extension {
  name: string;
  setup?(): void;
  getNodeMenuItems?(node: GraphNode): { content: string; callback(): void }[];
}

export const app: {
  registerExtension(extension: Extension): void;
  canvas?: { selected_nodes: Record<string, GraphNode> };
  extensionManager?: {
    registerSidebarTab?(tab: SidebarTab): void;
    dialog: { prompt(question: { title: string; message: string; defaultValue: string }): Promise<string | null> };
    toast: { add(message: { severity: string; summary: string; detail: string; life: number }): void };
  };
};
