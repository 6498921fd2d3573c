// Rolls workloads and stacks back, and removes their images.
import type { Page } from "playwright-core";

export const ROLLBACK_STEPS: Record<string, (page: Page) => Promise<void>> = {};
