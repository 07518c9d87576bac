//! Every public Rust path of release 0.1.0. If this file does not compile, a path was lost: re-export the item there.
//!
//! Generated from the rustdoc JSON of commit `0a461c7`, hidden items included. Frozen: do not edit.

/// The module has these items.
macro_rules! items {
    ($($module:ident)::+: $($name:ident)+) => { const _: () = { use $($module)::+::{$($name),+}; }; };
}
/// The struct has these fields.
macro_rules! fields {
    ($type:ty: $($name:tt)+) => { const _: () = { fn check(value: &$type) { $(let _ = &value.$name;)+ } }; };
}
/// The enum has these variants with these fields.
macro_rules! variants {
    ($type:ty: $($name:ident $({$($field:tt),+})?)+) => {
        const _: () = { fn check(value: &$type) { match_variants!($type, value, $($name {$($($field)+)?})+); } };
    };
}
macro_rules! match_variants {
    ($type:ty, $value:ident, $($name:ident {$($field:tt)*})+) => {
        type Enum<T> = T;
        $(if let Enum::<$type>::$name { $($field: _,)* .. } = $value {})+
    };
}
/// The type has these methods and associated constants.
macro_rules! methods {
    (generic[$($generics:tt)+] $type:ty: $($name:ident)+) => {
        const _: () = { fn check<$($generics)+>() { $(let _ = <$type>::$name;)+ } };
    };
    ($type:ty: $($name:ident)+) => { const _: () = { fn check() { $(let _ = <$type>::$name;)+ } }; };
}
/// The trait has these methods and associated constants.
macro_rules! trait_items {
    ($trait:path: $($name:ident)+) => { const _: () = { fn check<T: $trait>() { $(let _ = <T as $trait>::$name;)+ } }; };
}
/// The expression compiles. It names a generic method with concrete types.
macro_rules! call {
    (generic[$($generics:tt)+] $call:expr) => { const _: () = { fn check<$($generics)+>() { let _ = $call; } }; };
    ($call:expr) => { const _: () = { fn check() { let _ = $call; } }; };
}
/// Both paths name the same type, so the members that are listed for the second path exist at the first.
macro_rules! same {
    ($one:ty, $other:ty) => { const _: () = { fn check(value: &$one) { let _: &[&$other] = &[value]; } }; };
}

/// Stands for an argument of any type.
fn any<T>() -> T { unreachable!() }

mod protocol {
    use super::any;
    items!(rialto_protocol: Brain Config Effect Event FORGET_AFTER_MS Now Restored api brain compose cursor effect event
        explain history ids lease ledger market membership model network plan plant rfc3339 session snapshot steward
        table view wire);
    methods!(rialto_protocol::Brain: beside complete eager_and_lazy handle held is_news may_steward new next_deadline
        plant share sums view);
    fields!(rialto_protocol::Config: me cluster founding chain seed minority_hold_ms forget_after_ms);
    variants!(rialto_protocol::Effect: Send{to,message} Commit{commit,drafts,local} Store{ops,token} SignVitals{vitals}
        Links{peers} Members{peers} Start{claim,spec} Stop{claim,grace_ms} Acquire{claim,need} Release{claim}
        Forget{claim} Reply{request,reply} Report{peer,what} Changed{apps,machines} Note{note} Retire{reason});
    variants!(rialto_protocol::Event: Woke Link{peer,up} Received{from,message,verified} Committed{commit,signatures}
        Stored{token} VitalsSigned{counter,signature} Task{claim,report} TasksFound Lease{claim,word}
        Measured{load_millis,images,disk_full} Request{id,request});
    fields!(rialto_protocol::Now: ms wall);
    fields!(rialto_protocol::Restored: records owners local);
    items!(rialto_protocol::api: Answer App AppEvent AppEvents Apps BlobTurn Changed Check DeployBody DispatchBody
        Doctor ErrorBody ErrorCode EvennessRow EventRow Events Explanation Freed FreedRow History ImageDetail ImageRow
        ImageSays Images ImagesBody InviteBody Invited LayerRow LinkRow LockLine LockPlace LockPlaceBody LockQueue
        LockQueues LockSession LockSessionBody Locks LogLine LoginBody LoginRow Logins MachineReason MachineRow Machines
        MoveRow PortRow PullLine PullRow Pulls Rebalance Resolved ResourceRow RevisionRow RollbackBody RolloutBody
        RolloutRow Rollouts RunBody ScaleBody SecretBody SecretRow SecretSet Secrets ServiceExplained Stats StatsRow
        Status TaskRow Tasks VolumeBody VolumeRow Volumes WaitingTask conflict_remark has_ended present);
    fields!(rialto_protocol::api::Answer<()>: as_of members_seen data);
    fields!(rialto_protocol::api::App: app generation spec steward conflicts);
    fields!(rialto_protocol::api::AppEvent: id at machine what subject text next);
    fields!(rialto_protocol::api::AppEvents: events);
    fields!(rialto_protocol::api::Apps: apps);
    fields!(rialto_protocol::api::BlobTurn: peer);
    fields!(rialto_protocol::api::Changed: app generation copies changed remarks);
    fields!(rialto_protocol::api::Check: name result text);
    fields!(rialto_protocol::api::DeployBody: change spec resolve asked);
    fields!(rialto_protocol::api::DispatchBody: change service);
    fields!(rialto_protocol::api::Doctor: checks);
    fields!(rialto_protocol::api::ErrorBody: code message hint place);
    variants!(rialto_protocol::api::ErrorCode: Invalid Unauthorized Denied NotFound Conflict Unplaceable TimedOut
        Unreachable Busy NotSupported Internal);
    methods!(rialto_protocol::api::ErrorCode: status);
    fields!(rialto_protocol::api::EvennessRow: fullest_permille emptiest_permille stranded_gpu_milli);
    fields!(rialto_protocol::api::EventRow: id at what subject text);
    fields!(rialto_protocol::api::Events: events);
    fields!(rialto_protocol::api::Explanation: app generation steward told_by by_steward services remarks);
    fields!(rialto_protocol::api::Freed: machines);
    fields!(rialto_protocol::api::FreedRow: machine images bytes error);
    fields!(rialto_protocol::api::History: app generation revisions conflicts);
    fields!(rialto_protocol::api::ImageDetail: image says);
    fields!(rialto_protocol::api::ImageRow: name digest bytes machines);
    fields!(rialto_protocol::api::ImageSays: entrypoint command environment working_dir user stop_signal exposed_ports
        volumes labels health layers);
    fields!(rialto_protocol::api::Images: images);
    fields!(rialto_protocol::api::ImagesBody: spec resolve);
    fields!(rialto_protocol::api::InviteBody: ttl_seconds uses);
    fields!(rialto_protocol::api::Invited: token expires_at uses);
    fields!(rialto_protocol::api::LayerRow: digest bytes bytes_total state);
    fields!(rialto_protocol::api::LinkRow: machine subnet path via encrypted);
    variants!(rialto_protocol::api::LockLine: Waiting{0} Held{0} Failed{0});
    fields!(rialto_protocol::api::LockPlace: session token value ttl_seconds left_ms);
    fields!(rialto_protocol::api::LockPlaceBody: session value wait_ms);
    fields!(rialto_protocol::api::LockQueue: name holder waiting);
    fields!(rialto_protocol::api::LockQueues: queues);
    fields!(rialto_protocol::api::LockSession: session ttl_seconds);
    fields!(rialto_protocol::api::LockSessionBody: ttl_seconds);
    fields!(rialto_protocol::api::Locks: leader voters learners quorum votes epoch term revision keys bytes leases);
    variants!(rialto_protocol::api::LogLine: Output{task,stream,at,data} State{0} Failed{0});
    fields!(rialto_protocol::api::LoginBody: user password);
    fields!(rialto_protocol::api::LoginRow: registry set_at);
    fields!(rialto_protocol::api::Logins: logins);
    fields!(rialto_protocol::api::MachineReason: code text count machines);
    fields!(rialto_protocol::api::MachineRow: name id state address cpu_millis memory_bytes cpu_millis_free
        memory_bytes_free disk_bytes disk_bytes_free resources labels version age_seconds clock_offset_ms reason this
        written);
    fields!(rialto_protocol::api::Machines: machines);
    fields!(rialto_protocol::api::MoveRow: task from to pays);
    fields!(rialto_protocol::api::PortRow: name host container protocol ingress);
    variants!(rialto_protocol::api::PullLine: Layer{0} Pulled{0} Failed{0});
    fields!(rialto_protocol::api::PullRow: machine image bytes bytes_total);
    fields!(rialto_protocol::api::Pulls: pulls);
    fields!(rialto_protocol::api::Rebalance: before after moves begun);
    fields!(rialto_protocol::api::Resolved: digests images remarks);
    fields!(rialto_protocol::api::ResourceRow: name total free);
    fields!(rialto_protocol::api::RevisionRow: revision at author machine summary generation);
    fields!(rialto_protocol::api::RollbackBody: change to);
    fields!(rialto_protocol::api::RolloutBody: change service action);
    fields!(rialto_protocol::api::RolloutRow: service phase updated total failed back from to reason);
    fields!(rialto_protocol::api::Rollouts: rollouts);
    fields!(rialto_protocol::api::RunBody: change app spec);
    fields!(rialto_protocol::api::ScaleBody: change service replicas);
    fields!(rialto_protocol::api::SecretBody: value);
    methods!(rialto_protocol::api::SecretBody: of);
    fields!(rialto_protocol::api::SecretRow: name set_at services);
    fields!(rialto_protocol::api::SecretSet: name changed);
    fields!(rialto_protocol::api::Secrets: secrets);
    fields!(rialto_protocol::api::ServiceExplained: service wanted running finished waiting need volumes steward tasks
        machines);
    fields!(rialto_protocol::api::Stats: stats remarks);
    fields!(rialto_protocol::api::StatsRow: task app service slot machine claim at cpu_us cpu_millis cpu_limit_millis
        memory_bytes memory_limit_bytes pids pids_limit read_bytes written_bytes received_bytes sent_bytes);
    fields!(rialto_protocol::api::Status: cluster_id machine version machines_alive machines_known tasks_running
        tasks_pending holding_back holding_back_ms warnings refused subnet links);
    fields!(rialto_protocol::api::TaskRow: task app service slot machine state address ports attempt started_at
        exit_code claim reason oom_killed health lost done outdated accepted_at ended_at);
    fields!(rialto_protocol::api::Tasks: tasks remarks);
    fields!(rialto_protocol::api::VolumeBody: name machine);
    fields!(rialto_protocol::api::VolumeRow: name id machine state made_at services bytes files path);
    fields!(rialto_protocol::api::Volumes: volumes);
    fields!(rialto_protocol::api::WaitingTask: task why);
    items!(rialto_protocol::brain: Brain Config FORGET_AFTER_MS NAMESPACE Restored Stamp);
    same!(rialto_protocol::brain::Brain, rialto_protocol::Brain);
    same!(rialto_protocol::brain::Config, rialto_protocol::Config);
    same!(rialto_protocol::brain::Restored, rialto_protocol::Restored);
    fields!(rialto_protocol::brain::Stamp: 0 1 2);
    items!(rialto_protocol::compose: AppFile CONSTRAINTS_MAX FILE_BYTES_MAX Nothing Options PORTS_MAX PROBLEMS_MAX
        Problem REPLICAS_MAX RESOURCES_MAX SERVICES_MAX Source Surroundings ToSet Unread cpus cpus_limit describe
        is_image_name label_like load_files memory memory_limit named_files network_mode parse port);
    fields!(rialto_protocol::compose::AppFile: name spec secrets warnings conditions);
    fields!(rialto_protocol::compose::Options: profiles env_files strict);
    fields!(rialto_protocol::compose::Problem: file line column key message hint);
    methods!(rialto_protocol::compose::Problem: place);
    fields!(rialto_protocol::compose::Source: name text);
    trait_items!(rialto_protocol::compose::Surroundings: read variable);
    variants!(rialto_protocol::compose::Unread: Missing Failed{0});
    items!(rialto_protocol::cursor: Cursor);
    methods!(rialto_protocol::cursor::Cursor: of read);
    items!(rialto_protocol::effect: Bad Effect Local Note Refusal Reply StoreOp);
    variants!(rialto_protocol::effect::Bad: Signature Malformed Unadmitted Unreadable Inapplicable Overflow OverBudget
        Usurped);
    methods!(rialto_protocol::effect::Bad: name);
    same!(rialto_protocol::effect::Effect, rialto_protocol::Effect);
    fields!(rialto_protocol::effect::Local: key value);
    fields!(rialto_protocol::effect::Note: what subject text);
    variants!(rialto_protocol::effect::Refusal: NotFound{0} Invalid{0} Denied{0} Busy);
    variants!(rialto_protocol::effect::Reply: Done Changed{app,copies,changed} Volume{0} Admitted{chain});
    variants!(rialto_protocol::effect::StoreOp: Put{0} Delete{owner,key} Owner{owner,complete,floor} Local{0});
    items!(rialto_protocol::event: Description Event Now Relocation Request TaskReport);
    fields!(rialto_protocol::event::Description: name addresses labels capacity allows version executor network);
    same!(rialto_protocol::event::Event, rialto_protocol::Event);
    same!(rialto_protocol::event::Now, rialto_protocol::Now);
    fields!(rialto_protocol::event::Relocation: app claim to);
    variants!(rialto_protocol::event::Request: Deploy{change,author,app,spec} Scale{change,author,app,service,replicas}
        Renew{change,author,app,service} Remove{change,author,app} Rollback{change,author,app,to}
        Run{change,author,app,service} Rollout{change,author,app,service,word} Unfreeze Depart{peer,force,last}
        Drain{on} Relocate{0} Restart{0} ShutDown Invite{invitation,secret_hash,uses,ttl_ms}
        Admit{key,cluster,invitation,secret_hash} Image{name,digest,bytes,layers,present,brought} VolumeMake{name}
        VolumeRemove{id,force} VolumeRelease{name} Secret{secret,anew} Seal{0} Describe{0} Restarting{until});
    variants!(rialto_protocol::event::TaskReport: Starting Running{image_digest,started_at,health,ailment}
        Exited{exit_code,oom_killed,ended_at} Expired{exit_code,ended_at} Failed{reason});
    methods!(rialto_protocol::event::TaskReport: is_end);
    items!(rialto_protocol::explain: ExplainError NAMES_MAX NoVolume Subject TASKS_MAX VolumeAt);
    variants!(rialto_protocol::explain::ExplainError: NoApp{0} NoService{app,service,has}
        NoTask{app,service,slot,replicas});
    variants!(rialto_protocol::explain::NoVolume: Missing{0} GivenUp{name,all} Several{name,all});
    methods!(rialto_protocol::explain::NoVolume: way_out);
    fields!(rialto_protocol::explain::Subject: app service slot);
    methods!(rialto_protocol::explain::Subject: of);
    fields!(rialto_protocol::explain::VolumeAt: volume owner machine reachable counts);
    items!(rialto_protocol::history: STEWARD);
    items!(rialto_protocol::ids: AppId BidId ChangeId ClaimId ClusterId InvitationId KeyId PeerId PeerIx TaskId VolumeId
        hex rendezvous unhex);
    fields!(rialto_protocol::ids::AppId: namespace name generation);
    methods!(rialto_protocol::ids::AppId: draw_generation from_text is_drawn ring);
    fields!(rialto_protocol::ids::BidId: 0);
    methods!(rialto_protocol::ids::BidId: from_hex hex);
    fields!(rialto_protocol::ids::ChangeId: 0);
    methods!(rialto_protocol::ids::ChangeId: from_hex hex);
    fields!(rialto_protocol::ids::ClaimId: 0);
    methods!(rialto_protocol::ids::ClaimId: from_hex hex);
    fields!(rialto_protocol::ids::ClusterId: 0);
    methods!(rialto_protocol::ids::ClusterId: from_hex hex of_founder);
    fields!(rialto_protocol::ids::InvitationId: 0);
    methods!(rialto_protocol::ids::InvitationId: from_hex hex);
    fields!(rialto_protocol::ids::KeyId: 0);
    methods!(rialto_protocol::ids::KeyId: from_hex hex);
    fields!(rialto_protocol::ids::PeerId: 0);
    methods!(rialto_protocol::ids::PeerId: from_hex hex ring);
    fields!(rialto_protocol::ids::PeerIx: 0);
    methods!(rialto_protocol::ids::PeerIx: at);
    fields!(rialto_protocol::ids::TaskId: app service slot);
    fields!(rialto_protocol::ids::VolumeId: 0);
    methods!(rialto_protocol::ids::VolumeId: from_hex hex);
    items!(rialto_protocol::lease: Act Answer Ask KILL_MS Keeper Need RENEW_MS RETRY_MS TERM_MS_MAX TTL_SECONDS Word
        kill_at lease_of term_at until);
    variants!(rialto_protocol::lease::Act: Ask{0} Until{0} Say{0});
    variants!(rialto_protocol::lease::Answer: Lives Exists Gone Placed{token} First Behind{holder} Mine{token}
        Taken{by});
    variants!(rialto_protocol::lease::Ask: Grant{lease,ttl_seconds} Renew{lease} Enqueue{name,lease,holder}
        Await{name,lease,token,wait_ms} Revoke{lease} Claim{name,run,floor,holder});
    methods!(rialto_protocol::lease::Keeper: answered is_over new next_deadline release turn);
    fields!(rialto_protocol::lease::Need: guard name run floor holder fence);
    methods!(rialto_protocol::lease::Need: of);
    variants!(rialto_protocol::lease::Word: Granted{token} Waits{0} Lost{0} Spent{0});
    items!(rialto_protocol::ledger: Budgets ChangeValue Document Edit Ledger Owner Teller budget document forgotten
        owner readings record replica secrets volumes);
    methods!(rialto_protocol::ledger::Budgets: is_spent refused spend);
    fields!(rialto_protocol::ledger::ChangeValue: app bytes author summary);
    fields!(rialto_protocol::ledger::Document: app spec deleted outcomes cursors runs orders revisions conflicts lost);
    methods!(rialto_protocol::ledger::Document: apply close edit has_waiting is_deletion is_empty new place remains
        revision_before service_at spec_at);
    variants!(rialto_protocol::ledger::Edit: Spec{0} Again{0} Replicas{service,replicas,at} Restart{service} Delete
        Outcomes{batch,by,outcomes,cursors} Run{service,id,asked} Order{service,order} Back{service,spec,order});
    methods!(rialto_protocol::ledger::Ledger: admit answer cut differing digest forget get index_of intern is_admitted
        is_last is_news is_news_in mark numbers owner owner_at owner_count owners peer_at restore restore_own
        restore_owner sums take_alone take_frame take_own take_records);
    fields!(rialto_protocol::ledger::Owner: id complete floor admitted last bytes);
    methods!(rialto_protocol::ledger::Owner: above bytes_of changes frees holds_key is_empty is_new lacks len loose
        records stand top wants);
    fields!(rialto_protocol::ledger::Teller: peer sole blindly);
    items!(rialto_protocol::market: auction bidder constraint crowd mix rank reasons rebalance score victims wire);
    items!(rialto_protocol::membership: Held Loss Member Membership Order Pace State Tuning);
    fields!(rialto_protocol::membership::Held: sees of until_ms);
    variants!(rialto_protocol::membership::Loss: No Waits{until_ms} Held{until_ms} Lost);
    fields!(rialto_protocol::membership::Member: id rack life restarting_until wall draining);
    methods!(rialto_protocol::membership::Membership: are_linked beside depart epoch expected_count heard held is_charge
        is_relief known_count life link live live_count loss new next_deadline pace random remembered since state tick
        unfreeze upsert verdict);
    variants!(rialto_protocol::membership::Order: Heartbeat{to,life} Accuse{subject,life} Withdraw{subject} Refute{life}
        Links{0} Changed{peer,state} Slept Held{0} Remember{0});
    fields!(rialto_protocol::membership::Pace: quiet_ms until_ms);
    variants!(rialto_protocol::membership::State: Alive Suspect Down Left);
    fields!(rialto_protocol::membership::Tuning: heartbeat_ms misses refute_ms observers minority_hold_ms loss_ms
        quiet_ms spread_ms restart_ms_max probe_ms);
    items!(rialto_protocol::model: AppSpec Asked Batch CatchUp Claim ClaimState Condition Container Dependencies
        Executor FailureAction Guard Health Machine Mode Mounts NetworkMode OnHeal OnLost OrderWord Other Outcome
        Overlap Pace Placement PortBinding PortMode PortSpec PullPolicy Range Resources Restart RolloutOrder
        RolloutPolicy Schedule Sequence ServiceSpec Singleton Subnet TaskNetwork TaskSpec Vitals Volume app container
        health kind machine network placement resources rollout schedule secret singleton task volume);
    fields!(rialto_protocol::model::AppSpec: services single_run);
    methods!(rialto_protocol::model::AppSpec: dependency_fault);
    fields!(rialto_protocol::model::Asked: at size);
    fields!(rialto_protocol::model::Batch: parallelism retries deadline_ms);
    methods!(rialto_protocol::model::Batch: fault is_usual);
    variants!(rialto_protocol::model::CatchUp: Skip Last All);
    fields!(rialto_protocol::model::Claim: id task attempt of bid revision state need priority takes_over gang ports
        address image_digest health not_before fence accepted_at started_at ended_at exit_code oom_killed reason);
    variants!(rialto_protocol::model::ClaimState: Accepted Starting Running Stopping Exited Failed Stopped Preempted
        Superseded);
    methods!(rialto_protocol::model::ClaimState: has_ended word);
    variants!(rialto_protocol::model::Condition: ServiceStarted ServiceHealthy ServiceCompletedSuccessfully);
    methods!(rialto_protocol::model::Condition: ALL);
    fields!(rialto_protocol::model::Container: entrypoint working_dir user group_add stdin_open tty read_only tmpfs
        cap_add cap_drop seccomp gains_privileges ulimits sysctls shm_bytes init privileged devices stop_signal pre_stop
        mounts health);
    methods!(rialto_protocol::model::Container: asks fault is_usual);
    variants!(rialto_protocol::model::Executor: Container Null None{0});
    variants!(rialto_protocol::model::FailureAction: Pause Continue Rollback);
    variants!(rialto_protocol::model::Guard: Lease Once);
    variants!(rialto_protocol::model::Health: None Starting Healthy Unhealthy);
    methods!(rialto_protocol::model::Health: serves word);
    fields!(rialto_protocol::model::Machine: name addresses labels capacity allows protocol version life life_since
        draining switched_off restarting_until executor network);
    variants!(rialto_protocol::model::Mode: Replicated Global);
    fields!(rialto_protocol::model::Mounts: volumes binds files);
    methods!(rialto_protocol::model::Mounts: asks fault has_named is_none names);
    variants!(rialto_protocol::model::NetworkMode: Task Host);
    variants!(rialto_protocol::model::OnHeal: KeepOriginal KeepReplacement);
    variants!(rialto_protocol::model::OnLost: Replace Retry{0});
    variants!(rialto_protocol::model::OrderWord: Pause Resume Promote Back);
    methods!(rialto_protocol::model::OrderWord: name);
    fields!(rialto_protocol::model::Other: app service);
    methods!(rialto_protocol::model::Other: read);
    fields!(rialto_protocol::model::Outcome: slot revision attempt exit_code lost reason ended_at machine);
    methods!(rialto_protocol::model::Outcome: order);
    variants!(rialto_protocol::model::Overlap: Allow Forbid Replace);
    fields!(rialto_protocol::model::Pace: parallelism delay_ms order monitor_ms failure_action max_failure_ppm);
    methods!(rialto_protocol::model::Pace: unsaid);
    fields!(rialto_protocol::model::Placement: spread max_per_machine apart_from);
    methods!(rialto_protocol::model::Placement: fault is_any);
    fields!(rialto_protocol::model::PortBinding: name host ingress container protocol);
    variants!(rialto_protocol::model::PortMode: Ingress Host);
    fields!(rialto_protocol::model::PortSpec: container host mode protocol name);
    variants!(rialto_protocol::model::PullPolicy: Missing Always Never);
    methods!(rialto_protocol::model::Range: DEFAULT contains has is_service service services subnet subnets tasks);
    fields!(rialto_protocol::model::Resources: 0);
    call!(<rialto_protocol::model::Resources>::set(any(), String::new(), any()));
    methods!(rialto_protocol::model::Resources: add copies free get gpus has_gpus lacks least most of port sub
        without_gpus);
    variants!(rialto_protocol::model::Restart: No Always OnFailure UnlessStopped);
    fields!(rialto_protocol::model::RolloutOrder: revision word);
    fields!(rialto_protocol::model::RolloutPolicy: update rollback canary progress_deadline_ms);
    methods!(rialto_protocol::model::RolloutPolicy: fault is_usual pace progress_deadline_ms);
    fields!(rialto_protocol::model::Schedule: cron time_zone overlap catch_up starting_deadline_ms exactly_once since
        read);
    methods!(rialto_protocol::model::Schedule: fault instants is_same);
    variants!(rialto_protocol::model::Sequence: StopFirst StartFirst);
    fields!(rialto_protocol::model::ServiceSpec: image image_digest pull command environment replicas restart ports
        reservations limits constraints placement on_lost lost_after_ms on_heal stop_when_isolated_ms priority gang
        container stop_grace_ms network_mode networks address drain_ms restarts mode batch schedule depends_on rollout
        singleton);
    methods!(rialto_protocol::model::ServiceSpec: drain_ms finishes grace_ms guard guard_fault ingress is_batch
        lost_after_ms may_overlap need placement_fault revision run_size start_deadline_ms takes);
    variants!(rialto_protocol::model::Singleton: No Strict);
    methods!(rialto_protocol::model::Subnet: base contains gateway of tasks tasks_after);
    fields!(rialto_protocol::model::TaskNetwork: range subnet);
    fields!(rialto_protocol::model::TaskSpec: task attempt image image_digest image_at pull command environment limits
        container grace_ms stop_when_isolated_ms address drain_ms volumes takes listens deadline_ms guard);
    fields!(rialto_protocol::model::Vitals: started counter at ahead_ms used load_millis images);
    fields!(rialto_protocol::model::Volume: id name made_at given_up);
    methods!(rialto_protocol::model::Volume: fault);
    items!(rialto_protocol::network: AppNet MachineNet Machines ServiceNet TaskNet);
    fields!(rialto_protocol::network::AppNet: services members here);
    fields!(rialto_protocol::network::MachineNet: peer name subnet addresses);
    fields!(rialto_protocol::network::Machines: own others);
    fields!(rialto_protocol::network::ServiceNet: name address tasks ingress);
    fields!(rialto_protocol::network::TaskNet: claim address networks lent);
    items!(rialto_protocol::plan: Change Fate FieldChange Plan ServicePlan plan summary volume_notes);
    variants!(rialto_protocol::plan::Change: Created Changed Removed Unchanged);
    variants!(rialto_protocol::plan::Fate: Starts Restarts Ends);
    fields!(rialto_protocol::plan::FieldChange: field before after);
    fields!(rialto_protocol::plan::Plan: app is_new services notes);
    methods!(rialto_protocol::plan::Plan: is_empty);
    fields!(rialto_protocol::plan::ServicePlan: service change fields starts restarts stops each_machine scheduled);
    items!(rialto_protocol::plant: Plant);
    variants!(rialto_protocol::plant::Plant: LaterVersion EarlierVersion AnswerEarly RewriteOnRestart FreeRoomEarly
        EndEarly KeepDuplicates ReviveEnded ForgetFinished JumpGaps DropUnknown TrustUnverified JumpTheQueue
        StartHalfGangs NeedMajority KeepSubnet TrustThrough NumbersAlone AnyoneStops ForgetVolumes StartUnleased
        JumpGates RollAllAtOnce HoldChanges HushOverlaps ForgetInstants ForgetRemovals AnswerTwice IgnoreBudgets);
    items!(rialto_protocol::rfc3339: rfc3339);
    items!(rialto_protocol::session: Decoder Exec FRAME_BYTES_MAX Failed Frame Open SessionError Size UPGRADE);
    methods!(rialto_protocol::session::Decoder: pull push);
    fields!(rialto_protocol::session::Exec: command environment user working_dir terminal input);
    fields!(rialto_protocol::session::Failed: code message);
    variants!(rialto_protocol::session::Frame: Open{0} Input{0} InputEnd Resize{0} Signal{0} Output{0} ErrorOutput{0}
        Ended{0} Failed{0});
    methods!(rialto_protocol::session::Frame: encode);
    variants!(rialto_protocol::session::Open: Exec{0} Attach{input,size} Read{path} Write{path,kept});
    variants!(rialto_protocol::session::SessionError: TooLong{0} UnknownKind{0} Unreadable{0});
    fields!(rialto_protocol::session::Size: columns rows);
    items!(rialto_protocol::snapshot: FORMAT SNAPSHOT_BYTES_MAX Snapshot SnapshotError);
    fields!(rialto_protocol::snapshot::Snapshot: format cluster peer as_of minority_hold_ms live owners records
        membership);
    methods!(rialto_protocol::snapshot::Snapshot: from_bytes to_bytes);
    variants!(rialto_protocol::snapshot::SnapshotError: Unreadable{0} Format{0} TooLong{0});
    items!(rialto_protocol::steward: array cron global graph reconcile rollout);
    items!(rialto_protocol::table: Table);
    call!(<rialto_protocol::table::Table<u8, std::sync::Arc<()>>>::entry(any(), any(), || any()));
    call!(<rialto_protocol::table::Table<u8, std::sync::Arc<()>>>::like::<()>);
    call!(<rialto_protocol::table::Table<u8, std::sync::Arc<()>>>::range(any(), ..));
    methods!(rialto_protocol::table::Table<u8, std::sync::Arc<()>>: contains_key get get_key_value get_mut insert
        is_empty iter keys len remove share values);
    items!(rialto_protocol::view: ClaimAt Endpoint Endpoints TaskFilter View);
    fields!(rialto_protocol::view::ClaimAt: claim owner owner_name reachable row);
    fields!(rialto_protocol::view::Endpoint: task slot machine address own ports);
    fields!(rialto_protocol::view::Endpoints: address ports tasks);
    fields!(rialto_protocol::view::TaskFilter: app service slot all);
    methods!(rialto_protocol::view::TaskFilter: takes);
    methods!(rialto_protocol::view::View: app apps claims conflicts endpoints events explain has_change has_departed
        has_image having_layer history images logins machine machine_address machines members_seen name_of names_to_ask
        nearest network_apps network_machines own_task own_volumes rebalance remarks rollouts sealed_key secret
        secret_duty secret_key secret_key_made secret_readers secrets snapshot status steward tasks unallowed_folder
        unplaceable volume volume_user volumes whose with_told);
    items!(rialto_protocol::wire: CONNECTION_IDLE_MS Came DecodeError Have MESSAGE_BYTES_MAX Mark Message PROTOCOL
        PROTOCOL_FORGETS PROTOCOL_MIN Records STREAM_IDLE_MS SignedVitals Stand StopReason decode encode encode_to
        receive vitals_to_sign);
    variants!(rialto_protocol::wire::Came: Message{0} Unknown{0});
    variants!(rialto_protocol::wire::DecodeError: Cbor{0} TooLong{0,1});
    fields!(rialto_protocol::wire::Have: frames vitals);
    fields!(rialto_protocol::wire::Mark: seq head);
    variants!(rialto_protocol::wire::Message: Heartbeat{life,clock} Frame{0} Vitals{0} Prune Have{0} Graft{after}
        Want{0} Compare{sums,yours} Digest{of,ranges,owners} Pull{after,on} Records{0} Keep{token,records}
        Kept{token,applicable} Solicit{0} Bid{0} Decline{0} Release{0} Award{0} Verdict{0} Offer{0} Go{claim,app}
        Stop{claim,app,why} Move{app,claim,to} Unfreeze Told{0});
    methods!(rialto_protocol::wire::Message: KINDS kind);
    fields!(rialto_protocol::wire::Records: owner after through replaces_below records more cut);
    fields!(rialto_protocol::wire::SignedVitals: owner vitals signature);
    methods!(rialto_protocol::wire::SignedVitals: new signed);
    fields!(rialto_protocol::wire::Stand: complete loose held);
    variants!(rialto_protocol::wire::StopReason: Unwanted Duplicate Outdated Draining Preempted Ungathered Unleased
        Isolated Readdressed Astray GivenUp Restarted Replaced Overdue);
    methods!(rialto_protocol::wire::StopReason: words);
    items!(rialto_protocol::compose::describe: extension_schema knows markdown);
    items!(rialto_protocol::ledger::budget: BURST_BYTES Budgets CHANGED_BYTES_MAX HELD_BYTES_MAX RATE_BYTES);
    same!(rialto_protocol::ledger::budget::Budgets, rialto_protocol::ledger::Budgets);
    items!(rialto_protocol::ledger::document: ChangeValue Document DocumentError Edit Hand Outcomes RUNS_MAX);
    same!(rialto_protocol::ledger::document::ChangeValue, rialto_protocol::ledger::ChangeValue);
    same!(rialto_protocol::ledger::document::Document, rialto_protocol::ledger::Document);
    variants!(rialto_protocol::ledger::document::DocumentError: Unreadable{0} Inapplicable{0});
    same!(rialto_protocol::ledger::document::Edit, rialto_protocol::ledger::Edit);
    methods!(rialto_protocol::ledger::document::Hand: new);
    items!(rialto_protocol::ledger::forgotten: Forgotten);
    fields!(rialto_protocol::ledger::forgotten::Forgotten: through until kept);
    methods!(rialto_protocol::ledger::forgotten::Forgotten: covers key words);
    items!(rialto_protocol::ledger::owner: Owner Teller);
    same!(rialto_protocol::ledger::owner::Owner, rialto_protocol::ledger::Owner);
    same!(rialto_protocol::ledger::owner::Teller, rialto_protocol::ledger::Teller);
    items!(rialto_protocol::ledger::readings: Admission ClaimEntry Departure Heard Image Pending Queued Reading Readings
        Slots Stewardship Verdict);
    fields!(rialto_protocol::ledger::readings::Admission: peer cluster invitation nonce at);
    fields!(rialto_protocol::ledger::readings::ClaimEntry: owner claim ended_ms);
    methods!(rialto_protocol::ledger::readings::ClaimEntry: ended_at);
    fields!(rialto_protocol::ledger::readings::Departure: peer last);
    fields!(rialto_protocol::ledger::readings::Heard: signed read_ms);
    methods!(rialto_protocol::ledger::readings::Heard: wall);
    fields!(rialto_protocol::ledger::readings::Image: digest bytes at layers);
    fields!(rialto_protocol::ledger::readings::Pending: service count need priority rank reasons);
    variants!(rialto_protocol::ledger::readings::Reading: Machine{0} Claim{0} Event{0} Forgotten{0} Other Gone
        Unreadable);
    methods!(rialto_protocol::ledger::readings::Reading: of of_value);
    fields!(rialto_protocol::ledger::readings::Readings: machines strangers vitals claims images volumes secrets
        stewardships admissions departed queue changes);
    call!(<rialto_protocol::ledger::readings::Readings>::look_again(any(), any(), |_| true));
    methods!(rialto_protocol::ledger::readings::Readings: admission all_claims brought changes_of claim claims_of
        departure find image image_name is_clear machine mix mix_now no_change no_stewardship owner_of pass_over share
        slots stewardship used);
    fields!(rialto_protocol::ledger::readings::Stewardship: revisions restarts rollouts pending);
    fields!(rialto_protocol::ledger::readings::Verdict: subject life);
    items!(rialto_protocol::ledger::record: Draft Entry FRAME_BYTES_MAX FRAME_RECORDS_MAX Frame Hash Kind Proof
        RECORD_BYTES Record RecordKey SCHEMA Signature Stored VALUE_BYTES_MAX);
    fields!(rialto_protocol::ledger::record::Draft: owner prev records);
    methods!(rialto_protocol::ledger::record::Draft: cut seal to_sign);
    variants!(rialto_protocol::ledger::record::Entry: Whole{0} Apart{0});
    fields!(rialto_protocol::ledger::record::Frame: owner prev entries signature);
    methods!(rialto_protocol::ledger::record::Frame: apart is_sound last signed size stored tells_of_life);
    fields!(rialto_protocol::ledger::record::Hash: 0);
    fields!(rialto_protocol::ledger::record::Kind: 0);
    methods!(rialto_protocol::ledger::record::Kind: ADMISSION CHANGE CLAIM DEPARTURE EVENT FORGOTTEN IMAGE MACHINE QUOTA
        RELEASE SEAL SECRET STEWARDSHIP VERDICT VOLUME name);
    fields!(rialto_protocol::ledger::record::Proof: prev path signature);
    fields!(rialto_protocol::ledger::record::Record: owner key seq stamp schema value);
    methods!(rialto_protocol::ledger::record::Record: hash size);
    fields!(rialto_protocol::ledger::record::RecordKey: kind id);
    fields!(rialto_protocol::ledger::record::Signature: 0);
    methods!(rialto_protocol::ledger::record::Signature: head);
    fields!(rialto_protocol::ledger::record::Stored: record proof);
    methods!(rialto_protocol::ledger::record::Stored: deletion new reading signed);
    items!(rialto_protocol::ledger::replica: ANSWER_BYTES_MAX EXCHANGE_BYTES_MAX Ledger Taken);
    same!(rialto_protocol::ledger::replica::Ledger, rialto_protocol::ledger::Ledger);
    fields!(rialto_protocol::ledger::replica::Taken: news dropped gap doubt);
    items!(rialto_protocol::ledger::secrets: Secrets);
    call!(<rialto_protocol::ledger::secrets::Secrets>::duty(any(), any(), any(), |_| true));
    methods!(rialto_protocol::ledger::secrets::Secrets: after after_keys current get iter made_at own_seal seal
        sealed_to spent take);
    items!(rialto_protocol::ledger::volumes: Volumes);
    call!(<rialto_protocol::ledger::volumes::Volumes>::holder(any(), any(), |_| true));
    methods!(rialto_protocol::ledger::volumes::Volumes: counts iter of release settled take);
    items!(rialto_protocol::market::auction: ASKED_MAX AWARD_RETRY_MS Auction BIDS_MS Candidate GANG_ASKED_MAX
        Outstanding WANTED WANTED_GPUS WANTED_MAX WEIGHED choose cost_by decide free_share summary wanted
        wanted_for_all);
    fields!(rialto_protocol::market::auction::Auction: app service revision former slots solicit wanted asked next bids
        declines late begun_ms round_ms deadline_ms alone over_others moves);
    methods!(rialto_protocol::market::auction::Auction: close_early is_ripe next_round spares_others);
    fields!(rialto_protocol::market::auction::Candidate: peer fits crowd free gpus image stale);
    methods!(rialto_protocol::market::auction::Candidate: of);
    fields!(rialto_protocol::market::auction::Outstanding: app service machine award again_ms claims);
    items!(rialto_protocol::market::bidder: Answer Bidder Doors GANG_RESERVATION_MS Images Mine OFFER_MS PORTS
        RESERVATIONS_MAX RESERVATION_MS Reservation WAITING_MAX Waiting);
    variants!(rialto_protocol::market::bidder::Answer: Bid{0} Decline{0} Later);
    fields!(rialto_protocol::market::bidder::Bidder: capacity name labels allows mix closed load_millis isolated_ms
        claims subnet);
    methods!(rialto_protocol::market::bidder::Bidder: accept addresses_free claims_of deadline describe doors ended
        expire forget forsaken go has_room hold keep_for_offer look_again may_start recount_inherited released
        reservation restore solicited still_fits tasks_of timed used);
    fields!(rialto_protocol::market::bidder::Doors: address ports);
    fields!(rialto_protocol::market::bidder::Images: known present name);
    fields!(rialto_protocol::market::bidder::Mine: claim spec stopping started hold_until_ms due_ms once);
    methods!(rialto_protocol::market::bidder::Mine: runs stopped);
    fields!(rialto_protocol::market::bidder::Reservation: steward auction app service need gpus victims cost held count
        score expires_ms);
    methods!(rialto_protocol::market::bidder::Reservation: need_of);
    fields!(rialto_protocol::market::bidder::Waiting: steward solicit until_ms);
    items!(rialto_protocol::market::constraint: Constraint ConstraintError GPU_MODEL VALUES_MAX unmet);
    fields!(rialto_protocol::market::constraint::Constraint: label equal values);
    call!(<rialto_protocol::market::constraint::Constraint>::gpu_model([String::new()]));
    methods!(rialto_protocol::market::constraint::Constraint: allows);
    variants!(rialto_protocol::market::constraint::ConstraintError: NoComparison UnknownKey{0} NoValue TooLong);
    items!(rialto_protocol::market::crowd: Crowd);
    call!(<rialto_protocol::market::crowd::Crowd>::of(any(), any(), |_| None));
    methods!(rialto_protocol::market::crowd::Crowd: add at packed shun);
    items!(rialto_protocol::market::mix: CLASSES_MAX COUNTED_MAX Cluster Mix Needs);
    fields!(rialto_protocol::market::mix::Cluster: cpu_millis memory_bytes gpus);
    methods!(rialto_protocol::market::mix::Cluster: add);
    methods!(rialto_protocol::market::mix::Needs: add is_other mix sub);
    items!(rialto_protocol::market::rank: Rank);
    fields!(rialto_protocol::market::rank::Rank: level since ran_ms);
    methods!(rialto_protocol::market::rank::Rank: of);
    items!(rialto_protocol::market::reasons: Answers PassedOver);
    fields!(rialto_protocol::market::reasons::Answers: declines bids silent);
    methods!(rialto_protocol::market::reasons::Answers: of);
    variants!(rialto_protocol::market::reasons::PassedOver: Down Suspect Restarting Unfit{0});
    items!(rialto_protocol::market::rebalance: COST Evenness MOVES_MAX Movable Move Place evenness plan);
    fields!(rialto_protocol::market::rebalance::Evenness: fullest emptiest stranded);
    fields!(rialto_protocol::market::rebalance::Movable: owner claim task need takes);
    fields!(rialto_protocol::market::rebalance::Move: claim task from to pays);
    fields!(rialto_protocol::market::rebalance::Place: capacity used services);
    items!(rialto_protocol::market::score: Ask Placement Room place);
    fields!(rialto_protocol::market::score::Ask: cpu_millis memory_bytes whole share);
    methods!(rialto_protocol::market::score::Ask: of wants_gpus);
    fields!(rialto_protocol::market::score::Placement: gpus cost);
    fields!(rialto_protocol::market::score::Room: cpu_millis memory_bytes gpus);
    methods!(rialto_protocol::market::score::Room: of take);
    items!(rialto_protocol::market::victims: PREEMPTS_BY cost is_prey names victims);
    items!(rialto_protocol::market::wire: Award Bid Cost Decline DeclineReason NackReason Offer Release Slot Solicit
        Verdict);
    fields!(rialto_protocol::market::wire::Award: auction bid app service revision slots image image_digest image_at
        pull command environment ports limits container grace_ms priority on_lost gang stop_when_isolated_ms
        network_mode drain_ms count deadline_ms guard);
    fields!(rialto_protocol::market::wire::Bid: auction bid count score start_estimate_ms cost);
    fields!(rialto_protocol::market::wire::Cost: priority tasks ran_ms);
    fields!(rialto_protocol::market::wire::Decline: auction reason);
    variants!(rialto_protocol::market::wire::DeclineReason: TooSmall{0} Full{0} Draining Constraint{0} Forbidden{0}
        Crowded{0} Apart{0} Volume{volume,on} Queued Isolated NoExecutor{0} NoImage{0} Unsupported{0});
    variants!(rialto_protocol::market::wire::NackReason: Expired TooMany NoPort NoAddress Draining Elsewhere NoRoom);
    fields!(rialto_protocol::market::wire::Offer: app service revision bid);
    fields!(rialto_protocol::market::wire::Release: auction bid);
    fields!(rialto_protocol::market::wire::Slot: slot attempt of);
    fields!(rialto_protocol::market::wire::Solicit: auction app service count need priority rank image asks constraints
        max_per_machine apart_from volumes ports gang presses stop_when_isolated_ms deadline_ms);
    fields!(rialto_protocol::market::wire::Verdict: auction bid answer);
    items!(rialto_protocol::model::app: AppSpec BATCH_LOST_AFTER_MS DEFAULT_CPU_MILLIS DEFAULT_MEMORY_BYTES DRAIN_MS
        DependencyFault OnLost PortSpec PullPolicy Restart SERVICE_LOST_AFTER_MS ServiceSpec is_dns_label registry_of);
    same!(rialto_protocol::model::app::AppSpec, rialto_protocol::model::AppSpec);
    fields!(rialto_protocol::model::app::DependencyFault: service on message);
    same!(rialto_protocol::model::app::OnLost, rialto_protocol::model::OnLost);
    same!(rialto_protocol::model::app::PortSpec, rialto_protocol::model::PortSpec);
    same!(rialto_protocol::model::app::PullPolicy, rialto_protocol::model::PullPolicy);
    same!(rialto_protocol::model::app::Restart, rialto_protocol::model::Restart);
    same!(rialto_protocol::model::app::ServiceSpec, rialto_protocol::model::ServiceSpec);
    items!(rialto_protocol::model::container: CAPABILITIES Container DeviceFile OPTIONS_MAX SECCOMP_BYTES_MAX Seccomp
        Tmpfs ULIMITS Ulimit VALUE_BYTES_MAX path_fault sysctl_fault unallowed);
    same!(rialto_protocol::model::container::Container, rialto_protocol::model::Container);
    fields!(rialto_protocol::model::container::DeviceFile: host container access);
    variants!(rialto_protocol::model::container::Seccomp: Default Unconfined File{0} Profile{json,open});
    methods!(rialto_protocol::model::container::Seccomp: profile);
    fields!(rialto_protocol::model::container::Tmpfs: path bytes mode);
    fields!(rialto_protocol::model::container::Ulimit: soft hard);
    items!(rialto_protocol::model::health: Health HealthCheck HealthTest);
    same!(rialto_protocol::model::health::Health, rialto_protocol::model::Health);
    fields!(rialto_protocol::model::health::HealthCheck: test interval_ms timeout_ms retries start_period_ms
        start_interval_ms);
    methods!(rialto_protocol::model::health::HealthCheck: address fault);
    variants!(rialto_protocol::model::health::HealthTest: Nothing Command{0} Shell{0} Http{port,path} Tcp{port});
    items!(rialto_protocol::model::kind: Asked Batch Condition Dependencies Mode cycle);
    same!(rialto_protocol::model::kind::Asked, rialto_protocol::model::Asked);
    same!(rialto_protocol::model::kind::Batch, rialto_protocol::model::Batch);
    same!(rialto_protocol::model::kind::Condition, rialto_protocol::model::Condition);
    same!(rialto_protocol::model::kind::Mode, rialto_protocol::model::Mode);
    items!(rialto_protocol::model::machine: Executor Machine Vitals);
    same!(rialto_protocol::model::machine::Executor, rialto_protocol::model::Executor);
    same!(rialto_protocol::model::machine::Machine, rialto_protocol::model::Machine);
    same!(rialto_protocol::model::machine::Vitals, rialto_protocol::model::Vitals);
    items!(rialto_protocol::model::network: NetworkMode PortMode Range SUBNET_BITS Subnet TaskNetwork);
    same!(rialto_protocol::model::network::NetworkMode, rialto_protocol::model::NetworkMode);
    same!(rialto_protocol::model::network::PortMode, rialto_protocol::model::PortMode);
    same!(rialto_protocol::model::network::Range, rialto_protocol::model::Range);
    same!(rialto_protocol::model::network::Subnet, rialto_protocol::model::Subnet);
    same!(rialto_protocol::model::network::TaskNetwork, rialto_protocol::model::TaskNetwork);
    items!(rialto_protocol::model::placement: ENTRIES_MAX GANG_MAX OnHeal Other PRIORITY_MAX Placement TIME_MS_MAX);
    same!(rialto_protocol::model::placement::OnHeal, rialto_protocol::model::OnHeal);
    same!(rialto_protocol::model::placement::Other, rialto_protocol::model::Other);
    same!(rialto_protocol::model::placement::Placement, rialto_protocol::model::Placement);
    items!(rialto_protocol::model::resources: CPU_MILLIS DISK_BYTES GPUS GPUS_MAX GPU_PREFIX GPU_SHARE GPU_WHOLE
        MEMORY_BYTES PORT_PREFIX Resources);
    same!(rialto_protocol::model::resources::Resources, rialto_protocol::model::Resources);
    items!(rialto_protocol::model::rollout: FailureAction MONITOR_MS OrderWord PROGRESS_MS Pace RolloutOrder
        RolloutPolicy Sequence);
    same!(rialto_protocol::model::rollout::FailureAction, rialto_protocol::model::FailureAction);
    same!(rialto_protocol::model::rollout::OrderWord, rialto_protocol::model::OrderWord);
    same!(rialto_protocol::model::rollout::Pace, rialto_protocol::model::Pace);
    same!(rialto_protocol::model::rollout::RolloutOrder, rialto_protocol::model::RolloutOrder);
    same!(rialto_protocol::model::rollout::RolloutPolicy, rialto_protocol::model::RolloutPolicy);
    same!(rialto_protocol::model::rollout::Sequence, rialto_protocol::model::Sequence);
    items!(rialto_protocol::model::schedule: CatchUp Instants Overlap Read Schedule instant_of slot_of);
    same!(rialto_protocol::model::schedule::CatchUp, rialto_protocol::model::CatchUp);
    methods!(rialto_protocol::model::schedule::Instants: after of through);
    same!(rialto_protocol::model::schedule::Overlap, rialto_protocol::model::Overlap);
    same!(rialto_protocol::model::schedule::Schedule, rialto_protocol::model::Schedule);
    items!(rialto_protocol::model::secret: Duty SEALED_TO_MAX Seal Sealed Secret login_fault login_name name_fault
        registry_asked registry_fault registry_of);
    fields!(rialto_protocol::model::secret::Duty: new_key newcomers stale);
    methods!(rialto_protocol::model::secret::Duty: is_none);
    fields!(rialto_protocol::model::secret::Seal: key at sealed);
    methods!(rialto_protocol::model::secret::Seal: fault);
    fields!(rialto_protocol::model::secret::Sealed: 0);
    fields!(rialto_protocol::model::secret::Secret: name at key sealed);
    methods!(rialto_protocol::model::secret::Secret: fault);
    items!(rialto_protocol::model::singleton: Guard Singleton);
    same!(rialto_protocol::model::singleton::Guard, rialto_protocol::model::Guard);
    same!(rialto_protocol::model::singleton::Singleton, rialto_protocol::model::Singleton);
    items!(rialto_protocol::model::task: Claim ClaimState Outcome PortBinding TaskSpec);
    same!(rialto_protocol::model::task::Claim, rialto_protocol::model::Claim);
    same!(rialto_protocol::model::task::ClaimState, rialto_protocol::model::ClaimState);
    same!(rialto_protocol::model::task::Outcome, rialto_protocol::model::Outcome);
    same!(rialto_protocol::model::task::PortBinding, rialto_protocol::model::PortBinding);
    same!(rialto_protocol::model::task::TaskSpec, rialto_protocol::model::TaskSpec);
    items!(rialto_protocol::model::volume: Bind CONFIG_BYTES_MAX Content FileMount Mounts NAME_BYTES_MAX Named Released
        SECRET_BYTES_MAX STAMP_MS_MAX Volume VolumeMount name_fault whole_name_fault);
    fields!(rialto_protocol::model::volume::Bind: host path read_only create);
    variants!(rialto_protocol::model::volume::Content: Text{0} File{0} Variable{0} Sealed{0});
    fields!(rialto_protocol::model::volume::FileMount: path content uid gid mode);
    same!(rialto_protocol::model::volume::Mounts, rialto_protocol::model::Mounts);
    variants!(rialto_protocol::model::volume::Named: Own{0} Shared{name,external});
    methods!(rialto_protocol::model::volume::Named: is_external of);
    fields!(rialto_protocol::model::volume::Released: id name holder at);
    same!(rialto_protocol::model::volume::Volume, rialto_protocol::model::Volume);
    fields!(rialto_protocol::model::volume::VolumeMount: path name read_only no_copy);
    items!(rialto_protocol::steward::array: instant is_own last parts run_name slots);
    items!(rialto_protocol::steward::cron: Due LATE_MS Steady due run_id);
    fields!(rialto_protocol::steward::cron::Due: run replaced waits passed settled write next);
    methods!(rialto_protocol::steward::cron::Due: size slots);
    methods!(rialto_protocol::steward::cron::Steady: look);
    items!(rialto_protocol::steward::global: slots);
    items!(rialto_protocol::steward::graph: Other has_begun own_slots unmet);
    fields!(rialto_protocol::steward::graph::Other: name spec revision claims outcomes slots is_away);
    items!(rialto_protocol::steward::reconcile: Plan Sight Wait Work reconcile);
    fields!(rialto_protocol::steward::reconcile::Plan: stop missing together former gated go outcomes look_ms overlaps
        follows waits due twice progress watch revert);
    trait_items!(rialto_protocol::steward::reconcile::Sight: astray awaited draining gives_way loss);
    variants!(rialto_protocol::steward::reconcile::Wait: Lost{machine,until_ms} Held{machine,until_ms}
        SwitchedOff{machine,until_ms} BackOff{times,until_ms} Depends{0} Turn);
    fields!(rialto_protocol::steward::reconcile::Work: spec revision outcomes runs cursor gate machines given order
        progress watch);
    items!(rialto_protocol::steward::rollout: Phase Progress Scene Step Watch any_failed began step);
    variants!(rialto_protocol::steward::rollout::Phase: Going Canary Paused Failed Reverting Done);
    methods!(rialto_protocol::steward::rollout::Phase: word);
    fields!(rialto_protocol::steward::rollout::Progress: from to phase began back word updated total failed reason
        turn);
    methods!(rialto_protocol::steward::rollout::Progress: is_on last_done);
    fields!(rialto_protocol::steward::rollout::Scene: now spec revision wanted serving moving updated failed older gone
        whole outdated order progress watch);
    fields!(rialto_protocol::steward::rollout::Step: stop start follow look_ms progress watch revert restore);
    methods!(rialto_protocol::steward::rollout::Watch: follow follows_since is_followed leave lets_leave nothing_leaves
        overdue_ms);
}

mod client {
    use super::any;
    items!(rialto_client: BadEndpoint Client Endpoint Error Hearing Lines Naming Part RunBody Saying Tried Wait
        new_change);
    fields!(rialto_client::BadEndpoint: text why);
    call!(<rialto_client::Client>::import(any(), any(), futures::stream::empty()));
    methods!(rialto_client::Client: app app_events apps break_lock collect_images deploy deploy_as_planned dispatch
        doctor drain end_lock_session events explain follow_app_events follow_events follow_lock_queue
        force_new_lock_group history image image_digests images invite ledger lock_queue lock_queues lock_session locks
        log_in log_out logins logs machines make_volume new order_rollout pull pulls rebalance release_volume remove
        remove_image remove_machine remove_secret remove_volume renew_lock_session restart restart_app rollback rollouts
        run scale secrets session set_secret start stats status task tasks unfreeze version volume volume_session
        volumes wait wait_for_lock);
    variants!(rialto_client::Endpoint: Socket{0} Tcp{host,port});
    variants!(rialto_client::Error: NoPeer{0} Refused{0} BrokeOff{peer,why} Silent{peer,seconds} Unreadable{peer,why}
        Source{0});
    methods!(rialto_client::Error: code);
    methods!(rialto_client::Hearing: hear);
    methods!(rialto_client::Lines<()>: next);
    variants!(rialto_client::Naming: As{0} OwnOr{0});
    fields!(rialto_client::Part: tail since until);
    methods!(rialto_client::Saying: say);
    fields!(rialto_client::Tried: endpoint why forbidden);
    variants!(rialto_client::Wait: Running Finished);
}

mod node {
    use super::any;
    items!(rialto_node: api config dns driver events executor handle identity invitation machine mesh news peer signals
        store verify);
    items!(rialto_node::api: Blob CallError Chunk Containers Door Duplex Events Figure Forward Given Here Identity
        ImageError Images Imported Invitation Inviter LogStream Logs Manifest Metered Open Part Peers Problem
        SecretKeeper Shape State Streamed TOKEN_FILE Token Verb Voters bind_socket check_spec fetch_blob fetch_blob_of
        fetch_manifest fetch_turn rfc3339 router serve_socket serve_stream serve_tcp);
    fields!(rialto_node::api::Blob: bytes data);
    variants!(rialto_node::api::CallError: Open{0} Http{0} TimedOut Refused{0});
    fields!(rialto_node::api::Chunk: stream at data);
    trait_items!(rialto_node::api::Containers: attach copy_volume enter mark_volume measure_volume remove_volume usage);
    variants!(rialto_node::api::Door: Socket{0} Tcp Mesh{0});
    trait_items!(rialto_node::api::Events: after changes);
    fields!(rialto_node::api::Figure: name help shape labels value);
    call!(<rialto_node::api::Figure>::of(any(), any(), String::new()));
    methods!(rialto_node::api::Figure: counter gauge);
    methods!(generic[O: rialto_node::api::Open] rialto_node::api::Forward<O>: new);
    fields!(rialto_node::api::Given: images bytes);
    fields!(rialto_node::api::Here: data listen dns_wanted dns);
    variants!(rialto_node::api::Identity: Administrator{0} Token Peer{0});
    methods!(rialto_node::api::Identity: departure may name);
    variants!(rialto_node::api::ImageError: NotFound{0} Unavailable{0} Invalid{0} Io{0});
    trait_items!(rialto_node::api::Images: blob blob_of collect enter import manifest pull pulls remove resolve says
        whole_name);
    fields!(rialto_node::api::Imported: name digest bytes layers);
    fields!(rialto_node::api::Invitation: id secret_hash token);
    trait_items!(rialto_node::api::Inviter: draw);
    trait_items!(rialto_node::api::Logs: follow read);
    fields!(rialto_node::api::Manifest: digest media_type bytes);
    trait_items!(rialto_node::api::Metered: figures);
    trait_items!(rialto_node::api::Open: open);
    fields!(rialto_node::api::Part: tail since until);
    methods!(rialto_node::api::Part: times);
    trait_items!(rialto_node::api::Peers: call call_within);
    call!(<rialto_node::api::Problem>::at(any(), String::new()));
    call!(<rialto_node::api::Problem>::hint(any(), String::new()));
    call!(<rialto_node::api::Problem>::invalid(String::new()));
    call!(<rialto_node::api::Problem>::new(any(), String::new()));
    call!(<rialto_node::api::Problem>::not_found(String::new()));
    call!(<rialto_node::api::Problem>::unreachable(any(), String::new()));
    methods!(rialto_node::api::Problem: body going_down into_body status with_status);
    trait_items!(rialto_node::api::SecretKeeper: put);
    variants!(rialto_node::api::Shape: Counter Gauge);
    fields!(rialto_node::api::State: handle me machine logs containers images turns events secrets inviter peers here
        warnings network refused metered locks voters token closing);
    methods!(rialto_node::api::Token: is load of);
    variants!(rialto_node::api::Verb: Look Explain ReadLedger ReadLogs Enter ChangeApps Lock Operate Invite ImportImage
        FetchImage);
    trait_items!(rialto_node::api::Voters: find);
    items!(rialto_node::config: Address Advertise Config ConfigError Cpus DNS_PORT DeviceClass ExecutorKind Gpus Hold
        Host LISTEN_PORT Layer Overlay Registries Remap Size Surroundings TaskRange UsernsRemap command without_token);
    fields!(rialto_node::config::Address: 0);
    fields!(rialto_node::config::Advertise: ip port);
    fields!(rialto_node::config::Config: data name listen advertise join api socket dns etcd task_range overlay labels
        resources cpu_millis memory_bytes disk_bytes executor allow devices registries userns_remap keep_images_ms
        minority_hold_ms stop_tasks stop_other);
    methods!(rialto_node::config::Config: read);
    variants!(rialto_node::config::ConfigError: Flag{0} Variable{variable,reason} File{file,reason} Invalid{0});
    fields!(rialto_node::config::Cpus: 0);
    fields!(rialto_node::config::DeviceClass: units shared);
    variants!(rialto_node::config::ExecutorKind: Container Null);
    fields!(rialto_node::config::Gpus: count model);
    fields!(rialto_node::config::Hold: 0);
    fields!(rialto_node::config::Host: mirrors plain_http ca credentials);
    fields!(rialto_node::config::Layer: data name listen advertise join api socket dns etcd task_range overlay labels
        gpu resources cpus memory disk executor allow devices registries userns_remap keep_images minority_hold
        stop_tasks config);
    methods!(rialto_node::config::Layer: of_file of_variables or);
    variants!(rialto_node::config::Overlay: Auto Always);
    fields!(rialto_node::config::Registries: default credentials host);
    methods!(rialto_node::config::Registries: door endpoints whole_name);
    fields!(rialto_node::config::Remap: first count);
    methods!(rialto_node::config::Remap: inside namespace outside);
    fields!(rialto_node::config::Size: 0);
    fields!(rialto_node::config::Surroundings: variable is_root host_name);
    fields!(rialto_node::config::TaskRange: 0);
    fields!(rialto_node::config::UsernsRemap: 0);
    items!(rialto_node::dns: Directory Dns Found Place probe);
    trait_items!(rialto_node::dns::Directory: find);
    methods!(rialto_node::dns::Dns: address bind forwarding serve share);
    variants!(rialto_node::dns::Found: Nothing Empty Address{0} Name{0} Endpoints{0});
    variants!(rialto_node::dns::Place: Apex Machines Machine{0} App{0} Service{app,service} Tasks{app,service}
        Port{app,service,port,protocol,each} Reverse{0} Task{app,service,slot} Nothing);
    items!(rialto_node::driver: Doors EVENTS_QUEUED_MAX Ended clock counters ports);
    fields!(rialto_node::driver::Doors: handle events);
    methods!(rialto_node::driver::Doors: new start);
    variants!(rialto_node::driver::Ended: Stopped Retired{0} StoreFailed{0});
    items!(rialto_node::events: EVENTS_MAX EventLog LoggedEvent);
    methods!(rialto_node::events::EventLog: after changes push);
    fields!(rialto_node::events::LoggedEvent: id at what subject text);
    items!(rialto_node::executor: Config Executor Order Provisions Sessions Told Unseal Usage deadlines devices
        enter_main images logs network probe shim_main userns);
    fields!(rialto_node::executor::Config: data prefix hide network provisions remap deadlines etcd shim);
    methods!(rialto_node::executor::Executor: container images is_idle logs null order sessions stop_all);
    variants!(rialto_node::executor::Order: Start{claim,spec} Stop{claim,grace_ms} Forget{claim});
    fields!(rialto_node::executor::Provisions: allows devices secrets);
    call!(<rialto_node::executor::Sessions>::sweep_volumes(any(), || async { None }));
    methods!(rialto_node::executor::Sessions: attach copy_volume enter mark_volume measure_volume remove_volume usage);
    variants!(rialto_node::executor::Told: Task{claim,report} Found);
    trait_items!(rialto_node::executor::Unseal: unseal);
    fields!(rialto_node::executor::Usage: claim at ran_ms cpu_us memory_bytes pids read_bytes written_bytes network
        cpu_limit_millis memory_limit_bytes pids_limit);
    items!(rialto_node::handle: Ask Handle Look);
    variants!(rialto_node::handle::Ask: Request{0,1} Read{0} Watch{0});
    call!(<rialto_node::handle::Handle>::read(any(), |_, _| ()));
    call!(<rialto_node::handle::Handle>::watch(any(), |_, _| ()));
    methods!(rialto_node::handle::Handle: changes departure new request tell);
    items!(rialto_node::identity: Belonging Identity IdentityError random);
    fields!(rialto_node::identity::Belonging: cluster founding chain);
    methods!(rialto_node::identity::Belonging: found load save);
    methods!(rialto_node::identity::Identity: from_secret load_or_create peer sign verify);
    variants!(rialto_node::identity::IdentityError: Io{0,1} Length{0,1} Unreadable{0,1});
    items!(rialto_node::invitation: ADDRESSES_MAX Invitation PREFIX Secret TOKEN_CHARS_MAX TokenError);
    fields!(rialto_node::invitation::Invitation: cluster inviter invitation secret addresses);
    methods!(rialto_node::invitation::Invitation: encode parse);
    fields!(rialto_node::invitation::Secret: 0);
    methods!(rialto_node::invitation::Secret: hash);
    variants!(rialto_node::invitation::TokenError: NotAToken Version{0} TooLong Character{0} Damaged Address{0}
        Addresses{0});
    items!(rialto_node::machine: Load addresses capacity everywhere host_name is_root);
    methods!(rialto_node::machine::Load: look);
    items!(rialto_node::mesh: Config Flow HelloAnswer HelloError Mesh MeshCounters MeshError MeshEvent OpenError Packet
        PeerStream);
    fields!(rialto_node::mesh::Config: identity listen cluster data);
    fields!(rialto_node::mesh::Flow: kind messages bytes);
    fields!(rialto_node::mesh::HelloAnswer: chain);
    variants!(rialto_node::mesh::HelloError: Unreachable{0} Version{0} Refused{0} Lost Malformed{0} TimedOut);
    call!(<rialto_node::mesh::Mesh>::send(any(), any(), any::<rialto_node::mesh::Packet>()));
    methods!(rialto_node::mesh::Mesh: connections counters hello listening open open_locks peer set_cluster set_links
        set_members shutdown start traffic);
    fields!(rialto_node::mesh::MeshCounters: strangers hello_refused hello_admitted malformed unknown dropped
        handshakes_failed streams_refused unsupported sent received);
    methods!(rialto_node::mesh::MeshCounters: refused);
    variants!(rialto_node::mesh::MeshError: Listen{0,1} Transport{0});
    variants!(rialto_node::mesh::MeshEvent: Link{peer,up} Message{from,message} Malformed{from,why}
        ApiStream{from,stream} LocksStream{from,stream} Hello{from,cluster,invitation,secret_hash,reply});
    variants!(rialto_node::mesh::OpenError: Unreachable{0} Mistaken{0} Unsupported{0} Stopped);
    methods!(rialto_node::mesh::Packet: of size);
    items!(rialto_node::news: News Scope);
    methods!(rialto_node::news::News: count since tell);
    variants!(rialto_node::news::Scope: Apps{0} Everything);
    methods!(rialto_node::news::Scope: add holds);
    items!(rialto_node::peer: PeerError end_orphans folder orphans run);
    variants!(rialto_node::peer::PeerError: Folder{0} Identity{0} Store{0} Locks{0} Token{0} Mesh{0} NoBelonging{0}
        OtherCluster{0} Removed{0,1} Random{0} Signals{0} Door{0} Retired{0} Panicked);
    items!(rialto_node::signals: Signals Stop stop_with_tasks);
    methods!(rialto_node::signals::Signals: listen next);
    variants!(rialto_node::signals::Stop: AsSet WithTasks);
    items!(rialto_node::store: Done Job Sign Store StoreError Writer);
    variants!(rialto_node::store::Done: Committed{commit,signatures} Stored{token} Failed{0});
    variants!(rialto_node::store::Job: Commit{commit,drafts,local} Store{ops,token});
    methods!(rialto_node::store::Store: open start);
    variants!(rialto_node::store::StoreError: Open{path,reason} Read{0} Write{0} Corrupt{table,key,reason}
        Schema{found,known});
    methods!(rialto_node::store::Writer: write);
    items!(rialto_node::verify: proved verify);
    items!(rialto_node::driver::clock: now sleep_until sleep_until_instant);
    items!(rialto_node::driver::counters: Counters);
    methods!(rialto_node::driver::counters::Counters: count set shared);
    items!(rialto_node::driver::ports: Leases Network Ports Tasks);
    trait_items!(rialto_node::driver::ports::Leases: acquire release);
    trait_items!(rialto_node::driver::ports::Network: links members send);
    fields!(rialto_node::driver::ports::Ports: me sign verify network tasks leases events counters);
    trait_items!(rialto_node::driver::ports::Tasks: forget start stop);
    items!(rialto_node::executor::deadlines: Deadlines);
    methods!(rialto_node::executor::deadlines::Deadlines: forget of set);
    items!(rialto_node::executor::devices: DeviceClass Unit files units);
    same!(rialto_node::executor::devices::DeviceClass, rialto_node::config::DeviceClass);
    fields!(rialto_node::executor::devices::Unit: class number);
    items!(rialto_node::executor::images: Bytes Config DOCKER_HUB DOCUMENT_BYTES_MAX Digest Fetch Freed Healthcheck Host
        IMAGE_BYTES_MAX ImageError ImageInfo Images LayerAt LayerState Lease Login Logins Naming Origin Progress Pulling
        Reference Registries Settings Turns);
    fields!(rialto_node::executor::images::Config: entrypoint command environment working_dir user stop_signal
        exposed_ports volumes labels healthcheck layers);
    methods!(rialto_node::executor::images::Digest: from_hex hex of parse ring);
    trait_items!(rialto_node::executor::images::Fetch: blob blob_of having manifest turn);
    fields!(rialto_node::executor::images::Freed: images bytes);
    fields!(rialto_node::executor::images::Healthcheck: test interval timeout start_period start_interval retries);
    same!(rialto_node::executor::images::Host, rialto_node::config::Host);
    variants!(rialto_node::executor::images::ImageError: Invalid{0} Missing{0} Io{0});
    fields!(rialto_node::executor::images::ImageInfo: name digest bytes layers);
    call!(<rialto_node::executor::images::Images>::import(any(), any(), std::io::empty()));
    methods!(rialto_node::executor::images::Images: blob blob_of changes collect configuration enter get import_folder
        list manifest open progress pull pulls relieve remove resolve whole_name with);
    fields!(rialto_node::executor::images::LayerAt: digest bytes bytes_total state);
    variants!(rialto_node::executor::images::LayerState: Waiting Fetching Unpacking Ready);
    methods!(rialto_node::executor::images::LayerState: word);
    fields!(rialto_node::executor::images::Login: user password);
    trait_items!(rialto_node::executor::images::Logins: login);
    variants!(rialto_node::executor::images::Naming: As{0} OwnOr{0});
    methods!(rialto_node::executor::images::Naming: check);
    variants!(rialto_node::executor::images::Origin: Import Peer Registry{0});
    methods!(rialto_node::executor::images::Progress: watch);
    fields!(rialto_node::executor::images::Pulling: layers);
    fields!(rialto_node::executor::images::Reference: registry repository version digest);
    methods!(rialto_node::executor::images::Reference: at parse);
    same!(rialto_node::executor::images::Registries, rialto_node::config::Registries);
    fields!(rialto_node::executor::images::Settings: registries logins bytes_max entries_max free_bytes_min);
    methods!(rialto_node::executor::images::Turns: take);
    items!(rialto_node::executor::logs: ANY_TIME LOG_BYTES_MAX LogStore Output Stream);
    methods!(rialto_node::executor::logs::LogStore: follow has path read);
    fields!(rialto_node::executor::logs::Output: stream bytes at);
    variants!(rialto_node::executor::logs::Stream: Stdout Stderr);
    items!(rialto_node::executor::network: Gateway Keeper Network Overlay Settings namespace path);
    call!(<rialto_node::executor::network::Gateway>::serve(any(), |_| async {}));
    methods!(rialto_node::executor::network::Keeper: look_again new update);
    methods!(rialto_node::executor::network::Network: attach detach gateway links open range remove sweep troubles);
    same!(rialto_node::executor::network::Overlay, rialto_node::config::Overlay);
    fields!(rialto_node::executor::network::Settings: me range overlay);
    items!(rialto_node::executor::userns: Remap Users become_root bench inside is_beyond outside owner probe refusal
        to_root);
    same!(rialto_node::executor::userns::Remap, rialto_node::config::Remap);
    fields!(rialto_node::executor::userns::Users: remap namespace);
    methods!(rialto_node::executor::userns::Users: make path);
    items!(rialto_node::peer::folder: Folder FolderError wait_until_free);
    methods!(rialto_node::peer::folder::Folder: file forget_locks path put_aside retire take);
    variants!(rialto_node::peer::folder::FolderError: Io{0,1} Taken{0,1} Retired{0,1});
    items!(rialto_node::executor::network::namespace: Namespace);
    call!(<rialto_node::executor::network::namespace::Namespace>::within(any(), || Ok(())));
    methods!(rialto_node::executor::network::namespace::Namespace: own with_link);
    items!(rialto_node::executor::network::path: Overlay Path VXLAN_NUMBER VXLAN_PORT mac);
    same!(rialto_node::executor::network::path::Overlay, rialto_node::config::Overlay);
    variants!(rialto_node::executor::network::path::Path: Direct{0} Tunnel{0});
    methods!(rialto_node::executor::network::path::Path: choose word);
}

mod locks {
    use super::any;
    items!(rialto_locks: Answer Applied Config Input KeyValue Op Output Refusal Replica Store Ticket consensus kv
        node_id plant replica store voters wire);
    variants!(rialto_locks::Answer: Range{0} Put{previous} Delete{deleted,previous} Txn{succeeded,answers}
        Granted{id,ttl_seconds} Revoked Compacted Lease{0});
    fields!(rialto_locks::Applied: revision answer);
    fields!(rialto_locks::Config: node epoch seed);
    variants!(rialto_locks::Input: Tick Parcel{from,bytes} Unreachable{0} Persisted{epoch,number} Ask{ticket,ask}
        Read{ticket,range} Candidates{0} ForceNew);
    fields!(rialto_locks::KeyValue: key value create_revision mod_revision version lease);
    variants!(rialto_locks::Op: Range{0} Put{0} Delete{0} Txn{0} Grant{id,ttl_seconds} Revoke{id,expired}
        Compact{revision});
    methods!(rialto_locks::Op: weight);
    variants!(rialto_locks::Output: Send{to,bytes} Write{0} Replace{epoch,saved} Answer{ticket,answer});
    variants!(rialto_locks::Refusal: EmptyKey KeyNotFound ValueProvided LeaseProvided TooManyOps DuplicateKey Compacted
        FutureRevision NoSpace TooLarge LeaseNotFound LeaseExists TtlTooLarge Busy NoLeader Unknown NotLeader);
    methods!(rialto_locks::Replica: epoch flush founding group handle is_damaged plant restore store);
    methods!(rialto_locks::Store: apply changes compacted decode encode history_bytes lease leases range reborn revision
        size);
    items!(rialto_locks::consensus: Consensus Damaged Decided Group NotProposed Saved Step TICK_MS Writes);
    methods!(rialto_locks::consensus::Consensus: applied campaign change compact group is_blank is_leader knows leader
        message others persisted propose read restore since_snapshot step term tick unreachable);
    methods!(rialto_locks::consensus::Damaged: of);
    variants!(rialto_locks::consensus::Decided: Data{context,data} Voters);
    fields!(rialto_locks::consensus::Group: term leader is_leader voters learners changing applied);
    variants!(rialto_locks::consensus::NotProposed: NotLeader Busy);
    fields!(rialto_locks::consensus::Saved: hard snapshot entries);
    methods!(rialto_locks::consensus::Saved: founding write);
    fields!(rialto_locks::consensus::Step: writes sends promises state decided reads);
    fields!(rialto_locks::consensus::Writes: number hard snapshot reset entries trim_to must_sync);
    items!(rialto_locks::kv: Answer Applied By Bytes Compare Delete Found KEY_BYTES_MAX KeyValue LEASES_MAX
        LIVE_BYTES_MAX LeaseState Op Order Put Range Refusal Relation Span TTL_SECONDS_MAX TXN_DEPTH_MAX TXN_OPS_MAX
        Target Txn VALUE_BYTES_MAX);
    same!(rialto_locks::kv::Answer, rialto_locks::Answer);
    same!(rialto_locks::kv::Applied, rialto_locks::Applied);
    variants!(rialto_locks::kv::By: Key Version Created Modified Value);
    fields!(rialto_locks::kv::Bytes: 0);
    fields!(rialto_locks::kv::Compare: span relation target);
    fields!(rialto_locks::kv::Delete: span want_previous);
    fields!(rialto_locks::kv::Found: keys count more);
    same!(rialto_locks::kv::KeyValue, rialto_locks::KeyValue);
    fields!(rialto_locks::kv::LeaseState: id granted_seconds left_ms keys);
    same!(rialto_locks::kv::Op, rialto_locks::Op);
    variants!(rialto_locks::kv::Order: None Ascending Descending);
    fields!(rialto_locks::kv::Put: key value lease want_previous keep_value keep_lease);
    fields!(rialto_locks::kv::Range: span revision limit order by keys_only count_only modified_min modified_max
        created_min created_max);
    methods!(rialto_locks::kv::Range: of);
    same!(rialto_locks::kv::Refusal, rialto_locks::Refusal);
    variants!(rialto_locks::kv::Relation: Equal Greater Less NotEqual);
    fields!(rialto_locks::kv::Span: key end);
    call!(<rialto_locks::kv::Span>::one(String::new()));
    call!(<rialto_locks::kv::Span>::prefix(String::new()));
    methods!(rialto_locks::kv::Span: contains);
    variants!(rialto_locks::kv::Target: Version{0} Created{0} Modified{0} Lease{0} Value{0});
    fields!(rialto_locks::kv::Txn: compare success failure);
    items!(rialto_locks::plant: Plant);
    variants!(rialto_locks::plant::Plant: StaleRead DoubleGrant BlindRenewal HastyPromise);
    methods!(rialto_locks::plant::Plant: ALL name);
    items!(rialto_locks::replica: ANSWER_MS_MAX Config Input OP_BYTES_MAX Output PENDING_MAX Replica Ticket);
    same!(rialto_locks::replica::Config, rialto_locks::Config);
    same!(rialto_locks::replica::Input, rialto_locks::Input);
    same!(rialto_locks::replica::Output, rialto_locks::Output);
    same!(rialto_locks::replica::Replica, rialto_locks::Replica);
    items!(rialto_locks::store: CHANGES_MAX Change EPOCH_STRIDE HISTORY_BYTES_MAX KEY_OVERHEAD_BYTES Lease Store);
    fields!(rialto_locks::store::Change: revision key previous);
    methods!(rialto_locks::store::Change: name);
    fields!(rialto_locks::store::Lease: ttl_seconds);
    methods!(rialto_locks::store::Lease: keys);
    same!(rialto_locks::store::Store, rialto_locks::Store);
    items!(rialto_locks::voters: ALIVE_MS_MIN Candidate GRACE_MS SETTLED_MS_MIN Standing VOTERS_MAX learners wanted);
    fields!(rialto_locks::voters::Candidate: node standing since_ms rack);
    variants!(rialto_locks::voters::Standing: Alive{0} Draining{0} Down{0} Departed);
    items!(rialto_locks::wire: Ask Body PARCEL_BYTES_MAX Parcel);
    variants!(rialto_locks::wire::Ask: Write{0} Renew{0} Look{0});
    variants!(rialto_locks::wire::Body: Raft{0} Ask{id,ask} Gone{index} Anew Told{id,answer});
    fields!(rialto_locks::wire::Parcel: epoch body);
    methods!(rialto_locks::wire::Parcel: decode encode);
}

mod locks_service {
    use super::any;
    items!(rialto_locks_service: Carry FILE Group LogError Settings Told etcd found once queue start);
    trait_items!(rialto_locks_service::Carry: carry directory);
    call!(<rialto_locks_service::Group>::look(any(), |_| ()));
    call!(<rialto_locks_service::Group>::until_first(any(), any(), |_| ()));
    call!(<rialto_locks_service::Group>::wait_at(any(), any(), |_| ()));
    methods!(rialto_locks_service::Group: ask candidates changes claim_once deliver enqueue force_new fresh grant
        grant_as leave look_at_lease oldest read renew revisions revoke take_away told unreachable);
    variants!(rialto_locks_service::LogError: Open{path,reason} Write{0} Damaged{0});
    fields!(rialto_locks_service::Settings: node cluster folder seed);
    fields!(rialto_locks_service::Told: cluster node epoch term leader voters learners revision);
    methods!(rialto_locks_service::Told: votes);
    items!(rialto_locks_service::etcd: messages serve);
    items!(rialto_locks_service::once: Claimed);
    variants!(rialto_locks_service::once::Claimed: Mine{0} Taken{0});
    items!(rialto_locks_service::queue: Place Taken names prefix_of queue);
    fields!(rialto_locks_service::queue::Place: name key token taken);
    methods!(rialto_locks_service::queue::Place: of);
    fields!(rialto_locks_service::queue::Taken: lease token value ttl_seconds);
    items!(rialto_locks_service::etcd::messages: AnyRequest AnyResponse AnyWatch CampaignRequest CampaignResponse
        CompactionRequest Compare CompareWith DeleteRangeRequest DeleteRangeResponse Empty Event KeyValue LeaderKey
        LeaderRequest LeaderResponse LeaseGrantRequest LeaseGrantResponse LeaseId LeaseKeepAliveResponse
        LeaseLeasesResponse LeaseTimeToLiveRequest LeaseTimeToLiveResponse LockRequest LockResponse Member
        MemberListResponse OnlyHeader ProclaimRequest PutRequest PutResponse RangeRequest RangeResponse RequestOp
        ResignRequest ResponseHeader ResponseOp SortOrder SortTarget StatusResponse TxnRequest TxnResponse UnlockRequest
        WatchCancelRequest WatchCreateRequest WatchProgressRequest WatchRequest WatchResponse);
    variants!(rialto_locks_service::etcd::messages::AnyRequest: Range{0} Put{0} DeleteRange{0} Txn{0});
    call!(<rialto_locks_service::etcd::messages::AnyRequest>::encode(any(), &mut Vec::<u8>::new()));
    call!(<rialto_locks_service::etcd::messages::AnyRequest>::merge(any(), any(), any(), any::<&mut &[u8]>(), any()));
    methods!(rialto_locks_service::etcd::messages::AnyRequest: encoded_len);
    variants!(rialto_locks_service::etcd::messages::AnyResponse: Range{0} Put{0} DeleteRange{0} Txn{0});
    call!(<rialto_locks_service::etcd::messages::AnyResponse>::encode(any(), &mut Vec::<u8>::new()));
    call!(<rialto_locks_service::etcd::messages::AnyResponse>::merge(any(), any(), any(), any::<&mut &[u8]>(), any()));
    methods!(rialto_locks_service::etcd::messages::AnyResponse: encoded_len);
    variants!(rialto_locks_service::etcd::messages::AnyWatch: Create{0} Cancel{0} Progress{0});
    call!(<rialto_locks_service::etcd::messages::AnyWatch>::encode(any(), &mut Vec::<u8>::new()));
    call!(<rialto_locks_service::etcd::messages::AnyWatch>::merge(any(), any(), any(), any::<&mut &[u8]>(), any()));
    methods!(rialto_locks_service::etcd::messages::AnyWatch: encoded_len);
    fields!(rialto_locks_service::etcd::messages::CampaignRequest: name lease value);
    fields!(rialto_locks_service::etcd::messages::CampaignResponse: header leader);
    fields!(rialto_locks_service::etcd::messages::CompactionRequest: revision physical);
    fields!(rialto_locks_service::etcd::messages::Compare: result target key with range_end);
    variants!(rialto_locks_service::etcd::messages::CompareWith: Version{0} CreateRevision{0} ModRevision{0} Value{0}
        Lease{0});
    call!(<rialto_locks_service::etcd::messages::CompareWith>::encode(any(), &mut Vec::<u8>::new()));
    call!(<rialto_locks_service::etcd::messages::CompareWith>::merge(any(), any(), any(), any::<&mut &[u8]>(), any()));
    methods!(rialto_locks_service::etcd::messages::CompareWith: encoded_len);
    fields!(rialto_locks_service::etcd::messages::DeleteRangeRequest: key range_end prev_kv);
    fields!(rialto_locks_service::etcd::messages::DeleteRangeResponse: header deleted prev_kvs);
    fields!(rialto_locks_service::etcd::messages::Event: r#type kv prev_kv);
    fields!(rialto_locks_service::etcd::messages::KeyValue: key create_revision mod_revision version value lease);
    fields!(rialto_locks_service::etcd::messages::LeaderKey: name key rev lease);
    fields!(rialto_locks_service::etcd::messages::LeaderRequest: name);
    fields!(rialto_locks_service::etcd::messages::LeaderResponse: header kv);
    fields!(rialto_locks_service::etcd::messages::LeaseGrantRequest: ttl id);
    fields!(rialto_locks_service::etcd::messages::LeaseGrantResponse: header id ttl error);
    fields!(rialto_locks_service::etcd::messages::LeaseId: id);
    fields!(rialto_locks_service::etcd::messages::LeaseKeepAliveResponse: header id ttl);
    fields!(rialto_locks_service::etcd::messages::LeaseLeasesResponse: header leases);
    fields!(rialto_locks_service::etcd::messages::LeaseTimeToLiveRequest: id keys);
    fields!(rialto_locks_service::etcd::messages::LeaseTimeToLiveResponse: header id ttl granted_ttl keys);
    fields!(rialto_locks_service::etcd::messages::LockRequest: name lease);
    fields!(rialto_locks_service::etcd::messages::LockResponse: header key);
    fields!(rialto_locks_service::etcd::messages::Member: id name peer_urls client_urls is_learner);
    fields!(rialto_locks_service::etcd::messages::MemberListResponse: header members);
    fields!(rialto_locks_service::etcd::messages::OnlyHeader: header);
    fields!(rialto_locks_service::etcd::messages::ProclaimRequest: leader value);
    fields!(rialto_locks_service::etcd::messages::PutRequest: key value lease prev_kv ignore_value ignore_lease);
    fields!(rialto_locks_service::etcd::messages::PutResponse: header prev_kv);
    fields!(rialto_locks_service::etcd::messages::RangeRequest: key range_end limit revision sort_order sort_target
        serializable keys_only count_only min_mod_revision max_mod_revision min_create_revision max_create_revision);
    methods!(rialto_locks_service::etcd::messages::RangeRequest: set_sort_order set_sort_target sort_order sort_target);
    fields!(rialto_locks_service::etcd::messages::RangeResponse: header kvs more count);
    fields!(rialto_locks_service::etcd::messages::RequestOp: request);
    fields!(rialto_locks_service::etcd::messages::ResignRequest: leader);
    fields!(rialto_locks_service::etcd::messages::ResponseHeader: cluster_id member_id revision raft_term);
    fields!(rialto_locks_service::etcd::messages::ResponseOp: response);
    variants!(rialto_locks_service::etcd::messages::SortOrder: None Ascend Descend);
    methods!(rialto_locks_service::etcd::messages::SortOrder: from_i32 is_valid);
    variants!(rialto_locks_service::etcd::messages::SortTarget: Key Version Create Mod Value);
    methods!(rialto_locks_service::etcd::messages::SortTarget: from_i32 is_valid);
    fields!(rialto_locks_service::etcd::messages::StatusResponse: header version db_size leader raft_index raft_term
        raft_applied_index errors db_size_in_use is_learner);
    fields!(rialto_locks_service::etcd::messages::TxnRequest: compare success failure);
    fields!(rialto_locks_service::etcd::messages::TxnResponse: header succeeded responses);
    fields!(rialto_locks_service::etcd::messages::UnlockRequest: key);
    fields!(rialto_locks_service::etcd::messages::WatchCancelRequest: watch_id);
    fields!(rialto_locks_service::etcd::messages::WatchCreateRequest: key range_end start_revision progress_notify
        filters prev_kv watch_id fragment);
    fields!(rialto_locks_service::etcd::messages::WatchRequest: request);
    fields!(rialto_locks_service::etcd::messages::WatchResponse: header watch_id created canceled compact_revision
        cancel_reason fragment events);
}

mod sim {
    use super::any;
    items!(rialto_sim: Dice Outcome Plant Ran Scenario Settings World dice disk executor faults foresee invariants
        machine many network oracle plants run run_many scenario signing size town trace workload world);
    call!(<rialto_sim::Dice>::bytes::<1>);
    call!(<rialto_sim::Dice>::pick::<()>);
    methods!(rialto_sim::Dice: below between chance exponential new number sample unit);
    fields!(rialto_sim::Outcome: violations trace_hash counts wishes settled_ms rushed lasted_ms);
    variants!(rialto_sim::Plant: ForgetCommits BoastRoom IgnoreStops BlindExecutors EndlessLeases Brain{0});
    methods!(rialto_sim::Plant: named);
    fields!(rialto_sim::Ran: seed outcome took);
    methods!(rialto_sim::Ran: is_fine);
    fields!(rialto_sim::Scenario: about peers work_s faults_s step);
    methods!(rialto_sim::Scenario: named plan);
    fields!(rialto_sim::Settings: seed machines scenario trace plant);
    fields!(rialto_sim::World: now_us machines network trace cluster minority_hold_ms forget_after_ms earlier promises
        locks answers counts plant);
    methods!(rialto_sim::World: ask crash depart fill find gather grants_leases join lose_disk machine_of make_room new
        notice_cuts now_ms of pause put_back resume_all run_until share start start_like take_snapshot tear turn_hostile
        wall_at wall_ms);
    items!(rialto_sim::dice: Dice);
    same!(rialto_sim::dice::Dice, rialto_sim::Dice);
    items!(rialto_sim::disk: Disk Then Transaction);
    fields!(rialto_sim::disk::Disk: records owners local);
    methods!(rialto_sim::disk::Disk: crash crashed flush holds is_pending knows pending restore write);
    variants!(rialto_sim::disk::Then: Nothing Committed{commit,signatures} Stored{token});
    fields!(rialto_sim::disk::Transaction: number ops then);
    items!(rialto_sim::executor: Container Course PULLED Phase Todo VirtualExecutor);
    fields!(rialto_sim::executor::Container: spec phase health started_at until_ms expired);
    methods!(rialto_sim::executor::Container: running);
    variants!(rialto_sim::executor::Course: Run End{code} Expire{until_ms,kill} Check{health});
    variants!(rialto_sim::executor::Phase: Starting Running Stopping);
    fields!(rialto_sim::executor::Todo: report later made);
    fields!(rialto_sim::executor::VirtualExecutor: live exits failing blind endless steady dice);
    methods!(rialto_sim::executor::VirtualExecutor: check end expire forget found new of_app power_off refuse run start
        stop);
    items!(rialto_sim::faults: Plan Step);
    fields!(rialto_sim::faults::Plan: steps doomed late faults_ms work_ms clocks_ms drifts_ppm later earlier spoilt
        minority_hold_ms forget_after_ms failing);
    methods!(rialto_sim::faults::Plan: calm draw restart);
    variants!(rialto_sim::faults::Step: Weather{0} Cut{from,to,one_way} Mend{from,to,one_way} Crash{machines,power}
        Die{machine} Announce{machine,back_ms} Start{machines} Pause{machine,ms} Jump{machine,ms} Fill{machine}
        MakeRoom{machine} Tear{machine,broken} Snapshot{machine} PutBack{machine} LoseDisk{machine,power} Hole{owner,on}
        Depart{machine} Turn{machine} Join{machine} Calm Probe{within_ms} Demand{within_ms} Quiet{until_ms}
        Steady{until_ms} Once);
    items!(rialto_sim::foresee: ForeseeError MACHINES_MAX Move Newcomers Outlook Questions TASKS_MAX foresee
        foresee_watched);
    variants!(rialto_sim::foresee::ForeseeError: NoMachine{0,1} Down{0} NobodyLeft{0} TooManyMachines{0} TooManyTasks{0}
        Nobody Refused{0,1} NotInTime{0,1} Broken{0});
    fields!(rialto_sim::foresee::Move: task from to);
    fields!(rialto_sim::foresee::Newcomers: count like);
    fields!(rialto_sim::foresee::Outlook: seed as_of machines lost added deployed under_way moves unmoved waiting
        waited_before why remarks settled_ms simulated_ms);
    fields!(rialto_sim::foresee::Questions: add deploy lose seed);
    items!(rialto_sim::invariants: ACKNOWLEDGED ADDRESSES BRAIN BUDGET CAPACITY CONVERGENCE FINISHED GANGS GRAPH
        INSTANTS OWNERS PRIORITY Promises RESURRECTION ROLLOUT ROLLOUT_ENDS ROOM SETTLES STEWARDS STRICT SURVIVORS
        VOLUMES Violation acknowledged addresses budget capacity convergence cron finished gangs graph history owners
        priority resurrection rollout rollout_ends room settles strict survivors usurpers volumes);
    fields!(rialto_sim::invariants::Promises: capacity gangs volumes graph strict owners budget history forged);
    methods!(rialto_sim::invariants::Promises: broken durable is_kept made new put_back renewed reported room sent
        signed violations);
    fields!(rialto_sim::invariants::Violation: promise at_ms text);
    items!(rialto_sim::machine: Asker Machine);
    variants!(rialto_sim::machine::Asker: Driver Invitation{newcomer,secret_hash,invitation} Hello{newcomer}
        Outside{ticket,change});
    fields!(rialto_sim::machine::Machine: id name brain process boot joined dead departed hostile later paused waiting
        wall_offset_ms drift_ppm disk full short snapshot disk_lost_ms executor keepers members wants capacity labels
        own images chain founding commit asked next_request booted_us armed spins);
    methods!(rialto_sim::machine::Machine: answers belongs config description is_up new now serves set_wall wall
        world_us);
    items!(rialto_sim::many: Ran run_many);
    same!(rialto_sim::many::Ran, rialto_sim::Ran);
    items!(rialto_sim::network: Link Network Weather);
    fields!(rialto_sim::network::Link: epoch standing dialing failures told);
    fields!(rialto_sim::network::Network: weather links holes loses lost dice);
    methods!(rialto_sim::network::Network: cut delay fate mend mend_all new open open_both pair);
    fields!(rialto_sim::network::Weather: delay_us jitter_us spike spike_ms loss duplicate reorder);
    methods!(rialto_sim::network::Weather: FAIR);
    items!(rialto_sim::oracle: Deed Fate Oracle Possible Wish);
    variants!(rialto_sim::oracle::Deed: Deploy{0} Scale{service,replicas} Remove);
    methods!(rialto_sim::oracle::Deed: request);
    variants!(rialto_sim::oracle::Fate: Unknown Acknowledged{copies,holders,changed} Refused{0});
    call!(<rialto_sim::oracle::Oracle>::possible(any(), any(), |_| true));
    methods!(rialto_sim::oracle::Oracle: apps asked changes count last may_come_back may_end story told wish);
    variants!(rialto_sim::oracle::Possible: Anything Something OneOf{0});
    methods!(rialto_sim::oracle::Possible: allows);
    fields!(rialto_sim::oracle::Wish: app change deed machine asked_ms fate);
    methods!(rialto_sim::oracle::Wish: holders_left is_lost);
    items!(rialto_sim::plants: PLANTS Plant);
    same!(rialto_sim::plants::Plant, rialto_sim::Plant);
    items!(rialto_sim::run: Outcome Settings run);
    same!(rialto_sim::run::Outcome, rialto_sim::Outcome);
    same!(rialto_sim::run::Settings, rialto_sim::Settings);
    items!(rialto_sim::scenario: Line Scenario ScenarioError What names);
    fields!(rialto_sim::scenario::Line: at_s what);
    same!(rialto_sim::scenario::Scenario, rialto_sim::Scenario);
    variants!(rialto_sim::scenario::ScenarioError: Unknown{0} Unreadable{0,1});
    variants!(rialto_sim::scenario::What: Kill{count,rack} Die{count} StartAll Roll{gap_s,back_s}
        Split{first,for_s,one_way} Weather{loss,delay_ms} Probe{within_s} Demand{within_s} Steady{for_s} Quiet{for_s}
        Once);
    items!(rialto_sim::signing: Signer);
    methods!(rialto_sim::signing::Signer: new sign verify);
    items!(rialto_sim::size: Crowd Standing Tally bytes connections crowd standing tally);
    fields!(rialto_sim::size::Crowd: tally retired);
    call!(<rialto_sim::size::Crowd>::in_blocks(any(), any(), any(), |_| ()));
    call!(<rialto_sim::size::Crowd>::new(any(), any(), |_| ()));
    methods!(rialto_sim::size::Crowd: ask brain connections differing eager heal id inject is_empty len links now now_ms
        run_for split spread_one unsettled);
    fields!(rialto_sim::size::Standing: cluster nonce peers records owners vitals_every_ms);
    methods!(rialto_sim::size::Standing: local new restored running);
    fields!(rialto_sim::size::Tally: traffic apart costs news duplicates vitals_news vitals_duplicates reports);
    methods!(rialto_sim::size::Tally: add cost handled received sent total);
    items!(rialto_sim::town: Town service);
    fields!(rialto_sim::town::Town: world at);
    call!(<rialto_sim::town::Town>::wait(any(), any(), any(), |_| true));
    methods!(rialto_sim::town::Town: all ask by_machine containers cut_off deploy lose new run running scale steward
        view);
    items!(rialto_sim::trace: Trace);
    fields!(rialto_sim::trace::Trace: print);
    call!(<rialto_sim::trace::Trace>::line(any(), any(), String::new));
    methods!(rialto_sim::trace::Trace: hash mix mix_bytes);
    items!(rialto_sim::workload: Workload);
    fields!(rialto_sim::workload::Workload: oracle);
    call!(<rialto_sim::workload::Workload>::demand(any(), any(), any(), |_| any()));
    methods!(rialto_sim::workload::Workload: act changed equip has_schedules hear is_drained is_single_run new pause_ms
        probe release_volumes rolling scheduled settle_drains);
    items!(rialto_sim::world: Answer Counts World);
    fields!(rialto_sim::world::Answer: ticket machine reply holders);
    fields!(rialto_sim::world::Counts: happenings messages commits containers refused);
    same!(rialto_sim::world::World, rialto_sim::World);
    items!(rialto_sim::invariants::acknowledged: lost missing read);
    items!(rialto_sim::invariants::addresses: shared);
    items!(rialto_sim::invariants::budget: Budget);
    methods!(rialto_sim::invariants::budget::Budget: floods heard);
    items!(rialto_sim::invariants::capacity: Capacity);
    methods!(rialto_sim::invariants::capacity::Capacity: check concede durable has_room made new put_back renewed used);
    items!(rialto_sim::invariants::convergence: agree differences forged hold_the_same);
    items!(rialto_sim::invariants::cron: AGREE_MS Times faults faults_of_any);
    fields!(rialto_sim::invariants::cron::Times: app service generation schedule span broken);
    items!(rialto_sim::invariants::finished: Finished);
    methods!(rialto_sim::invariants::finished::Finished: again look);
    items!(rialto_sim::invariants::gangs: Gangs);
    methods!(rialto_sim::invariants::gangs::Gangs: durable expect made);
    items!(rialto_sim::invariants::graph: Graph);
    methods!(rialto_sim::invariants::graph::Graph: expect made);
    items!(rialto_sim::invariants::history: History Run);
    methods!(rialto_sim::invariants::history::History: all ended forked made of vanished);
    fields!(rialto_sim::invariants::history::Run: claim machine attempt made_ms ended);
    items!(rialto_sim::invariants::owners: Owners);
    methods!(rialto_sim::invariants::owners::Owners: durable forked is_forked last sent signed vouch wrote);
    items!(rialto_sim::invariants::priority: Contender out_of_turn);
    fields!(rialto_sim::invariants::priority::Contender: app priority tasks);
    methods!(rialto_sim::invariants::priority::Contender: has);
    items!(rialto_sim::invariants::resurrection: Gone Resurrection);
    methods!(rialto_sim::invariants::resurrection::Gone: look risen);
    methods!(rialto_sim::invariants::resurrection::Resurrection: durable forked);
    items!(rialto_sim::invariants::rollout: at_once running running_with too_few);
    items!(rialto_sim::invariants::rollout_ends: going is_newest left phase rests);
    items!(rialto_sim::invariants::room: durable);
    items!(rialto_sim::invariants::settles: DIFFERENCES_MAX batch_tasks batches differences honest look reader stewards
        unsettled_work wanted wanted_apps);
    items!(rialto_sim::invariants::strict: Strict);
    methods!(rialto_sim::invariants::strict::Strict: forked gone made runs);
    items!(rialto_sim::invariants::survivors: Probe);
    fields!(rialto_sim::invariants::survivors::Probe: app machine asked_ms due_ms);
    methods!(rialto_sim::invariants::survivors::Probe: complaint is_overdue is_void runs);
    items!(rialto_sim::invariants::usurpers: Usurped);
    methods!(rialto_sim::invariants::usurpers::Usurped: by judge);
    items!(rialto_sim::invariants::volumes: Volumes);
    methods!(rialto_sim::invariants::volumes::Volumes: forgot heard made);
    items!(rialto_sim::size::bytes: Scales);
    methods!(rialto_sim::size::bytes::Scales: weigh);
    items!(rialto_sim::size::connections: Connections);
    methods!(rialto_sim::size::connections::Connections: close_idle counts touch);
    items!(rialto_sim::size::crowd: Crowd WALL_MS);
    same!(rialto_sim::size::crowd::Crowd, rialto_sim::size::Crowd);
    items!(rialto_sim::size::standing: Run Standing description service);
    fields!(rialto_sim::size::standing::Run: claim task started_at);
    same!(rialto_sim::size::standing::Standing, rialto_sim::size::Standing);
    items!(rialto_sim::size::tally: Cost Tally Traffic kind);
    fields!(rialto_sim::size::tally::Cost: events took most);
    same!(rialto_sim::size::tally::Tally, rialto_sim::size::Tally);
    fields!(rialto_sim::size::tally::Traffic: messages bytes);
}

mod locks_sim {
    use super::any;
    items!(rialto_locks_sim: Only Outcome Settings history linear run);
    variants!(rialto_locks_sim::Only: Stray Blackout);
    fields!(rialto_locks_sim::Outcome: broken acts grants terms voters undecided);
    fields!(rialto_locks_sim::Settings: seed nodes clients seconds plant only);
    items!(rialto_locks_sim::history: Act Op);
    variants!(rialto_locks_sim::history::Act: Write{0} Read{0} Swap{0,1,2});
    methods!(rialto_locks_sim::history::Act: leaves on sees);
    fields!(rialto_locks_sim::history::Op: begun ended act);
    items!(rialto_locks_sim::linear: Verdict check);
    variants!(rialto_locks_sim::linear::Verdict: Linearizable Violated Undecided);
}

mod chaos {
    use super::any;
    items!(rialto_chaos: netns);
    items!(rialto_chaos::netns: Binaries Death Entrance Exit Faults Lab LabError Machine Output REPLICAS Result Service
        WEB can_build clear_on_interrupt example resident_bytes run run_within sweep until);
    fields!(rialto_chaos::netns::Binaries: rialtod rialto);
    methods!(rialto_chaos::netns::Binaries: find);
    fields!(rialto_chaos::netns::Death: gone_from_dns answering);
    call!(<rialto_chaos::netns::Entrance>::within(any(), || ()));
    fields!(rialto_chaos::netns::Exit: unnamed avoided reached);
    methods!(rialto_chaos::netns::Faults: cut cut_one_way heal lose lose_fragments rules);
    methods!(rialto_chaos::netns::Lab: bare boot build_web cut cut_one_way deploy_web die die_and_watch exit_and_watch
        folder found found_with has_wires heal import_web index_of is_empty isolate len lose_everywhere lose_fragments
        machine machine_mut machines new on_loopback revive set_flags tell_logs);
    variants!(rialto_chaos::netns::LabError: Command{command,outcome,said} Io{what,error} Late{what,limit,seen}
        Unreadable{what,error,said} Impossible{0});
    call!(<rialto_chaos::netns::Machine>::api::<()>);
    call!(<rialto_chaos::netns::Machine>::inside(any(), String::new()));
    call!(<rialto_chaos::netns::Machine>::json::<()>);
    call!(<rialto_chaos::netns::Machine>::ps_until(any(), any(), any(), |_| true));
    call!(<rialto_chaos::netns::Machine>::within(any(), || ()));
    methods!(rialto_chaos::netns::Machine: address cli cli_command data dig dns done entrance fetch invite kill_peer
        last_words log machines memory metrics name pause pid processes_named processor_time ps ready resolve resume
        sees serves set_clock set_flags socket spawn start start_in_vain status stop tasks);
    fields!(rialto_chaos::netns::Output: command code stdout stderr took);
    call!(<rialto_chaos::netns::Output>::json::<()>);
    methods!(rialto_chaos::netns::Output: ok);
    fields!(rialto_chaos::netns::Service: status addresses);
}
