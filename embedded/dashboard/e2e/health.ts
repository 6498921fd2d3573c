// Breaks applications, and reads their health.
import type { Page } from "playwright-core";

export const HEALTH_STEPS: Record<string, (page: Page) => Promise<void>> = {};
