// Reads charts and logs.
import type { Page } from "playwright-core";

export const CHART_STEPS: Record<string, (page: Page) => Promise<void>> = {};
