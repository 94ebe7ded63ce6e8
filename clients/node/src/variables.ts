// Finds misspelt variables that are meant to choose a ring.

import { InvalidError } from "./errors";

const VARIABLES = ["THRIFTY_PEER", "THRIFTY_RING"];

/** The words that people add to these names. */
const ENDING = /(NAME|ADDR|ADDRESS|ADDRESSES|HOST|HOSTS|LIST|URL)$/;

/** Throws if a variable for another ring is misspelt. The client would write to the ring on this machine instead. */
export function checkVariables(): void {
  for (const [name, value] of Object.entries(process.env)) {
    // Apache Thrift has the shorter prefix.
    if (!value || VARIABLES.includes(name) || name.startsWith("THRIFT_")) continue;
    const letters = name.toUpperCase().replace(/[-_. ]/g, "");
    const meant = VARIABLES.find((variable) => isNear(letters.replace(ENDING, ""), variable.replace("_", "")));
    if (meant) throw new InvalidError(`the environment variable ${name} has no effect: did you mean ${meant}?`);
  }
}

/** Whether two names differ by at most one typo. */
function isNear(given: string, meant: string): boolean {
  if (given && given[0] === meant[0]) return isNear(given.slice(1), meant.slice(1));
  const swapped = given.slice(1, 2) + given.slice(0, 1) + given.slice(2);
  return [given.slice(1), swapped].includes(meant) || [given, given.slice(1)].includes(meant.slice(1));
}
