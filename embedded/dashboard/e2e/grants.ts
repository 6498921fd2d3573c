// Grants access, renews it and revokes it.
import type { Page } from "playwright-core";

export const GRANT_STEPS: Record<string, (page: Page) => Promise<void>> = {};
