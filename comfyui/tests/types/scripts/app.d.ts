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

interface Widget {
  name: string;
  value: unknown;
  advanced?: boolean;
  options?: { advanced?: boolean };
}

export interface GraphNode {
  title: string;
  comfyClass?: string;
  inputs: { name: string; link?: number | null }[];
  widgets?: Widget[];
  showAdvanced?: boolean;
  collapsed?: boolean;
  size: [number, number];
  computeSize(): [number, number];
  setSize(size: [number, number]): void;
  getLayoutWidgets?(): Widget[];
  isWidgetVisible?(widget: Widget): boolean;
  isWidgetRowVisible?(widget: Widget): boolean;
  hasAdvancedWidgets?(): boolean;
  onConfigure?(saved: unknown): void;
  setDirtyCanvas(foreground: boolean, background: boolean): void;
}

export interface Graph {
  nodes: { type: string; subgraph?: Graph; widgets?: Widget[] }[];
}

interface Setting {
  id: string;
  category: string[];
  name: string;
  type: "boolean" | "text";
  defaultValue: boolean | string;
  sortOrder: number;
  tooltip: string;
  onChange?(value: unknown, previous: unknown): void;
}

interface HiddenSetting {
  id: string;
  name: string;
  type: "hidden";
  defaultValue: unknown;
}

interface Extension {
  name: string;
  settings?: (Setting | HiddenSetting)[];
  commands?: { id: string; label: string; function(): void }[];
  menuCommands?: { path: string[]; commands: string[] }[];
  setup?(): void;
  beforeRegisterNodeDef?(nodeType: unknown, definition: { name: string; input: unknown }): void;
  afterConfigureGraph?(): void;
  nodeCreated?(node: GraphNode): void;
  getCanvasMenuItems?(): { content: string; callback(): void }[];
  getNodeMenuItems?(node: GraphNode): { content: string; callback(): void }[];
}

export const app: {
  registerExtension(extension: Extension): void;
  graphToPrompt(): Promise<{ output: unknown; workflow: unknown }>;
  queuePrompt(position: number, batchCount: number): Promise<unknown>;
  refreshComboInNodes?(): Promise<void>;
  graph?: Graph;
  rootGraph?: Graph;
  canvas?: { selected_nodes: Record<string, GraphNode>; graph?: { getNodeById(id: string): GraphNode | null } };
  extensionManager?: {
    registerSidebarTab?(tab: SidebarTab): void;
    setting: { get(id: string): unknown; set(id: string, value: unknown): Promise<void> };
    queueSettings?: { mode: string };
    dialog: { prompt(question: { title: string; message: string; defaultValue: string }): Promise<string | null> };
    toast: { add(message: { severity: string; summary: string; detail: string; life: number }): void };
  };
};
