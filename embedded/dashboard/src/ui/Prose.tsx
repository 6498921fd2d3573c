// A sentence from the server, which puts commands and settings between backticks.
export function Prose({ text = "" }: { text: string | undefined }) {
  // The split leaves the quoted parts at the odd indexes.
  return text
    .split(/`([^`]+)`/)
    .map((part, index) => (index % 2 === 1 ? <code key={index}>{part}</code> : part));
}
