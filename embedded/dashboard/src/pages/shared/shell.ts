// Builds commands for the user to copy.

/** Quotes a word unless a shell takes it literally. */
export function shellWord(word: string): string {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

export function commandLine(...words: string[]): string {
  return words.map(shellWord).join(" ");
}
