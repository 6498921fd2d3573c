// Uses silences and receivers.
import type { Page } from "playwright-core";

export const ALERT_STEPS: Record<string, (page: Page) => Promise<void>> = {};
