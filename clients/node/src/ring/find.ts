import { InvalidError, UnavailableError } from "../errors";
import { Connection, type Settings } from "../wire/connection";
import * as pb from "../wire/protocol";

/** A node without a given port takes the first free one from the default port up to this one. */
const LAST_PORT = 9925;

export const LOCAL_PEERS = Array.from(
  { length: LAST_PORT - pb.DEFAULT_PORT + 1 },
  (_, at) => `127.0.0.1:${pb.DEFAULT_PORT + at}`,
);

/** Finds the only ring on this machine. `verify` throws for nodes that don't count. */
export async function findLocalRing(
  settings: Settings,
  verify: (address: string, layout: pb.Layout) => void,
): Promise<pb.View> {
  const rings = new Map<string, { address: string; view: pb.View }>();
  const ask = async (address: string) => {
    const connection = await Connection.open(address, settings, (view) => {
      verify(address, view.layout!);
      rings.set(view.layout!.ringId.toString("hex"), { address, view });
    });
    connection.close();
  };
  const results = await Promise.allSettled(LOCAL_PEERS.map(ask));
  const found = [...rings.values()];
  if (found.length > 1) {
    const list = found.map(({ address, view }) => `${view.layout!.ringName} at ${address}`).join(", ");
    throw new InvalidError(`several rings run on this machine (${list}): choose one with the option peers`);
  }
  if (found[0]) return found[0].view;
  for (const result of results) {
    if (result.status === "rejected" && result.reason.cause?.code !== "ECONNREFUSED") throw result.reason;
  }
  throw new UnavailableError(
    `no node found on 127.0.0.1, ports ${pb.DEFAULT_PORT} to ${LAST_PORT}: ` +
      "start one with `storeserver`, or name one with the option peers or THRIFTY_PEER",
  );
}
