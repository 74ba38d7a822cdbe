# manual: JSON reports have more fields
/let mut there = named(section(args\[0\]));/a \
let today = named(std::fs::read_to_string("../today/reference/json.md").unwrap().leak()); \
assert_eq!(&there - &today, BTreeSet::new(), "released fields are gone"); \
there = today;
s/assert_eq!(all, \(rows(.*)\));/assert_eq!(\&\1 - \&all, BTreeSet::new());/
/let page = include_str/s,docs/reference/json,today/reference/json,

# manual: `snapshots-deleted-early` is advice
s/grep 'degraded\.\*early/grep '^advice: .*early/

# manual: `snapshot auto` keeps a stored count or `--private` that a command omits
s,auto one --hourly 0 --no-at,auto one --hourly 0 --daily 14 --min-free 5% --public --no-at,
s,auto one --min-free 2% 2>&1,auto one --daily 14 --min-free 2% --public 2>\&1,
# So it has no reason to say that it has reset them.
s, 2>&1 | grep 'keep fewer'",",
s, 2>&1 | grep 'with \.\* 90 --min-free 2% --private\$',,
