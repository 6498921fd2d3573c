// Drains a node.
import type { Page } from "playwright-core";

export const DRAIN_STEPS: Record<string, (page: Page) => Promise<void>> = {};
