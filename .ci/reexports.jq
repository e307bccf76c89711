# Copies the items of one crate's rustdoc JSON into that of a crate that re-exports them, as if they were defined there.
# cargo-semver-checks stops at a re-export from another crate, and would report a moved item as missing.

# Selects the public re-exports among the items.
def reexports: .[] | select(.visibility == "public") | .inner.use | select(.id != null);

# The names of the crates into which public re-exports lead.
def reexported_crates:
  . as $crate
  | [.index | reexports | $crate.paths[.id | tostring].crate_id | select(. != null and . != 0)]
  | unique[] | $crate.external_crates[tostring].name;

# jq 1.6 takes quadratic time for `map_values` on a large object, so the functions below use `with_entries`.

# Adds `$by` to the ids of all items and external crates. The crate's own items keep the crate id 0.
def shift($by):
  def numbers_shifted:
    if type == "number" then . + $by
    elif type == "array" then map(numbers_shifted)
    elif type == "object" then with_entries({key, value: (.value | numbers_shifted)})
    else . end;
  def crate_shifted: . + {crate_id: (if .crate_id == 0 then 0 else .crate_id + $by end)};
  def entries_shifted(value): with_entries({key: (.key | tonumber + $by | tostring), value: (.value | value)});
  # Blanket impls are most of the file, and follow from the other impls.
  def without_blanket_impls: with_entries(select(.value.inner.impl.blanket_impl == null));
  {
    # Every number in these four fields is the id of an item.
    index: (.index | without_blanket_impls
      | entries_shifted(crate_shifted + ({id, links, visibility, inner} | numbers_shifted))),
    paths: (.paths | entries_shifted(crate_shifted)),
    external_crates: (.external_crates | entries_shifted(.))
  };

# Points each re-export at the copied definition, which has the same kind and path.
def link:
  def place: "\(.kind) \(.path | join("::"))";
  .paths as $paths
  | ($paths | with_entries(select(.value.crate_id == 0) | {key: (.value | place), value: (.key | tonumber)})) as $own
  | (.index | with_entries(select(.value.inner.use.id != null)
      | .value.inner.use.id |= ($own[$paths[tostring] | values | place] // .))) as $linked
  | . + {index: (.index + $linked)};

def inline($other):
  ([.index, .paths, .external_crates | keys_unsorted[] | tonumber] | max + 1) as $by
  | . * ($other | shift($by))
  | link;
