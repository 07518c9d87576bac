//! The table of record kinds. A new kind needs one row here, with a number that no release has used.

use super::record::Kind;

/// The properties of a record kind.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Properties {
    name: &'static str,
    /// The record stays although another peer's listing omits it: that peer never had it, was misled, or is lying. Only
    /// a [`PurgeMarker`](super::purge::PurgeMarker) deletes a change, and nothing deletes the other permanent kinds.
    pub is_permanent: bool,
    /// A backup holds the contents of such records, and a restore writes them again.
    pub is_backed_up: bool,
    /// The record describes the machine that wrote it, so a machine overwrites its clone's version.
    pub describes_machine: bool,
}

/// The properties of a kind from a later version.
const UNKNOWN: Properties =
    Properties { name: "unknown", is_permanent: false, is_backed_up: false, describes_machine: false };

/// Defines a constant for each row. A row lists the properties that are true. A repeated number does not compile.
macro_rules! kinds {
    ($($(#[$doc:meta])* $visibility:vis $constant:ident = $number:literal, $name:literal $(, $property:ident)*;)*) => {
        impl Kind {
            $($(#[$doc])* $visibility const $constant: Kind = Kind($number);)*

            /// The kind's row in the table.
            #[deny(unreachable_patterns)]
            #[doc(hidden)]
            pub fn properties(self) -> Properties {
                match self {
                    $(Kind::$constant => Properties { name: $name, $($property: true,)* ..UNKNOWN },)*
                    _ => UNKNOWN,
                }
            }
        }
    };
}

kinds! {
    pub MACHINE = 1, "machine", describes_machine;
    pub CLAIM = 2, "claim", describes_machine;
    pub VERDICT = 3, "verdict", describes_machine;
    pub CHANGE = 4, "change", is_permanent, is_backed_up;
    pub STEWARDSHIP = 5, "stewardship", is_backed_up, describes_machine;
    pub ADMISSION = 6, "admission", is_permanent;
    pub DEPARTURE = 7, "departure", is_permanent;
    pub VOLUME = 8, "volume", describes_machine;
    pub IMAGE = 9, "image", describes_machine;
    pub QUOTA = 10, "quota";
    pub EVENT = 11, "event", describes_machine;
    pub RELEASE = 21, "release";
    pub SECRET = 22, "secret", is_backed_up;
    pub SEAL = 23, "seal", is_backed_up;
    pub FORGOTTEN = 31, "forgotten", is_permanent;
    #[doc(hidden)] pub FLOOR = 40, "floor", is_backed_up;
    #[doc(hidden)] pub INVITATION = 41, "invitation";
    #[doc(hidden)] pub REVOCATION = 42, "revocation";
    #[doc(hidden)] pub CUTOFF = 43, "cutoff";
    #[doc(hidden)] pub HARDWARE = 44, "hardware", describes_machine;
    #[doc(hidden)] pub AWAITED_VOLUME = 48, "awaited volume", is_backed_up;
    #[doc(hidden)] pub NAMESPACE = 51, "namespace", is_backed_up;
    #[doc(hidden)] pub TOKEN = 52, "token";
    #[doc(hidden)] pub TOKEN_REVOCATION = 53, "token revocation";
    #[doc(hidden)] pub TLS_LISTENER = 55, "tls listener", describes_machine;
    #[doc(hidden)] pub SHORTAGE = 58, "shortage";
    #[doc(hidden)] pub DISK_USE = 59, "disk use", describes_machine;
    #[doc(hidden)] pub LISTENERS = 63, "listeners", describes_machine;
    #[doc(hidden)] pub JOURNAL = 64, "journal", describes_machine;
    pub BUNDLE = 65, "bundle", describes_machine;
    #[doc(hidden)] pub VOLUME_SIZE = 83, "volume size", describes_machine;
    #[doc(hidden)] pub VOLUME_MOVE = 84, "volume move", describes_machine;
    /// It sorts after the records of the volumes that it confirms, so one commit gives it a higher sequence number.
    #[doc(hidden)] pub ARRIVAL = 85, "arrival", describes_machine;
    pub OVERFLOW = 86, "overflow", describes_machine;
    #[doc(hidden)] pub MISSING_VOLUME = 87, "missing volume", describes_machine;
    #[doc(hidden)] pub ANONYMOUS_VOLUME = 88, "anonymous volume", describes_machine;
    pub EVICTION = 92, "eviction";
    #[doc(hidden)] pub RECEIPT = 95, "receipt";
    #[doc(hidden)] pub SLEEP = 117, "sleep", describes_machine;
    #[doc(hidden)] pub HOLD = 127, "hold", describes_machine;
    #[doc(hidden)] pub SUMMARY = 124, "summary", describes_machine;
    #[doc(hidden)] pub SNAPSHOTS = 100, "snapshots", describes_machine;
    pub COPY = 96, "copy", describes_machine;
    #[doc(hidden)] pub NO_COPIES = 97, "no copies", describes_machine;
    #[doc(hidden)] pub CONVERSION = 98, "conversion", describes_machine;
    #[doc(hidden)] pub LEFTOVER = 173, "leftover", describes_machine;
    #[doc(hidden)] pub STRAY_COPY = 151, "stray copy", describes_machine;
    #[doc(hidden)] pub BACKUP = 102, "backup", is_backed_up;
    #[doc(hidden)] pub BACKUP_SETTING = 104, "backup setting", is_backed_up;
    #[doc(hidden)] pub BACKUP_RUN = 105, "backup run", describes_machine;
    #[doc(hidden)] pub ACME_SETTING = 110, "acme setting", is_backed_up;
    #[doc(hidden)] pub CHALLENGE_TYPES = 111, "challenge types", describes_machine;
    #[doc(hidden)] pub ORDER = 112, "order", describes_machine;
    #[doc(hidden)] pub FLOATING_ADDRESS = 114, "floating address", is_backed_up;
    #[doc(hidden)] pub FLOATING_REPORT = 115, "floating report", describes_machine;
    #[doc(hidden)] pub POOL = 129, "pool", is_backed_up;
    #[doc(hidden)] pub POOL_REPORT = 130, "pool report", describes_machine;
    #[doc(hidden)] pub ROUTE_SETTINGS = 107, "route settings", is_backed_up;
    #[doc(hidden)] pub SETTING = 136, "setting", is_backed_up;
    #[doc(hidden)] pub REPORT = 137, "report", describes_machine;
    #[doc(hidden)] pub CONFINEMENT = 138, "confinement";
    #[doc(hidden)] pub PLACE = 119, "place", describes_machine;
    #[doc(hidden)] pub LACK = 181, "lack", describes_machine;
}

impl Kind {
    /// The name of the kind, or `unknown` for a kind from a later version.
    pub fn name(self) -> &'static str {
        self.properties().name
    }
}
