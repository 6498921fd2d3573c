// Signs in and out, changes the appearance, and reads confirmations.
import type { Page } from "playwright-core";

export const SESSION_STEPS: Record<string, (page: Page) => Promise<void>> = {};
