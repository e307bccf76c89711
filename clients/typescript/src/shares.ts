/** Shares, by which a user gives documents to another user or to a group. The manual is `docs/develop/sharing.md`. */

/** The receiver is named by its name or id. */
export type NewShare = ({ user: string } | { group: string }) & {
  collection: string;
  /** The start of the keys, in which `{user_id}` stands for your id. */
  prefix: string;
  /** `write` includes reading and deleting. */
  access: "read" | "write";
};

/** A user or a group. */
export interface ShareParty {
  id: string;
  name: string;
}

export interface Share {
  id: string;
  giver: ShareParty;
  /** The receiver, unless that is a group. */
  user?: ShareParty;
  group?: ShareParty;
  collection: string;
  prefix: string;
  access: "read" | "write";
  /** False while the giver is inactive, or has no grant that allows this share. */
  inEffect: boolean;
  createdAt: string;
}

/** Both lists begin with the oldest share. */
export interface Shares {
  given: Share[];
  received: Share[];
}

interface ShareInfo extends Pick<Share, "giver" | "collection" | "prefix" | "access"> {
  share_id: string;
  user: ShareParty | null;
  group: ShareParty | null;
  in_effect: boolean;
  created_at: string;
}

/** Reads the response of `GET /api/shares`. */
export function readShares(body: object): Shares {
  const { given, received } = body as { given: ShareInfo[]; received: ShareInfo[] };
  return { given: given.map(readShare), received: received.map(readShare) };
}

function readShare({ share_id, user, group, in_effect, created_at, ...rest }: ShareInfo): Share {
  return {
    ...rest,
    ...(user && { user }),
    ...(group && { group }),
    id: share_id,
    inEffect: in_effect,
    createdAt: created_at,
  };
}
