// Shows the name of the open key, and the facts about it.

import { $, describe, setText } from "../dom.js";
import { expiryOf, lockOf, sizeOf, typeOf } from "./item.js";

export function drawFacts({ name, item, isCurrent, warning, owners }) {
  const lock = lockOf(item);
  setText($("name"), name);
  setText($("warning"), warning);
  describe($("facts"), {
    Version: item?.version ?? (isCurrent ? "none: the key has no value" : "reading…"),
    Expires: item && expiryOf(item),
    Type: item && typeOf(item),
    Size: item && sizeOf(item),
    "Lock of": lock && (isCurrent ? lock.holder : "unknown"),
    Owners: owners.join(", "),
    Name: !item && name.includes("\\") && "has escapes: \\n is a line break, \\t a tab, and \\\\ a backslash",
  });
}
