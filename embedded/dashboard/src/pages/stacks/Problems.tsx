// What the server has found in a project or a plan.
import { Notice, Prose } from "@/ui";
import { type Problem, describeProblem } from "./service";

export function Problems({ tone, list = [] }: { tone: "error" | "warn"; list?: Problem[] }) {
  return list.map((problem, index) => (
    <Notice key={index} tone={tone}>
      <span lang="en">
        <Prose text={describeProblem(problem)} />
      </span>
    </Notice>
  ));
}
