// Edits and creates objects, also while somebody else changes them.
import type { Page } from "playwright-core";

export const EDITING_STEPS: Record<string, (page: Page) => Promise<void>> = {};
