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

export const app: {
  registerExtension(extension: { name: string; setup(): void }): void;
  extensionManager?: { registerSidebarTab?(tab: SidebarTab): void };
};
