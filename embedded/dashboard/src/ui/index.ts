// The design system.
export * from "./controls";
export * from "./Dialog";
export * from "./feedback";
export * from "./layout";
export * from "./Table";
export * from "./toast";
export * from "./values";
