/** Lets the user drop a file anywhere on the page to import it. */

import { toast } from "../../components/toast.js";
import { current, href, navigate } from "../../lib/router.js";

/** @type {File | undefined} */
let dropped;

/** Return the file that was dropped last, once. */
export function takeDroppedFile() {
  const file = dropped;
  dropped = undefined;
  return file;
}

/** A file that is dropped on a collection's page goes into that collection. Any other becomes a new one. */
export function acceptDroppedFiles() {
  const { classList } = document.body;
  addEventListener("dragover", (event) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    classList.add("dropping");
  });
  addEventListener("dragleave", (event) => event.relatedTarget || classList.remove("dropping"));
  addEventListener("drop", (event) => {
    classList.remove("dropping");
    const files = event.dataTransfer?.files ?? [];
    dropped = files[0];
    if (!dropped) return;
    event.preventDefault();
    if (files.length > 1)
      toast(`Only ${dropped.name} is read. Import the other files one by one afterwards.`, "warning");
    const [section, db, into] = current().path;
    navigate(section === "import" ? location.hash : href(["import"], { db, into }));
  });
}
