# Alerting rules for Synod. Each Prometheus job is one cluster, so scrape all members of a cluster in the same job, and
# give each cluster its own job. `severity: page` needs attention immediately, and `severity: ticket` can wait.
#
# The rules page when `synod status` reports an outage, or when a role that is configured with spare members has none
# left. A member that Prometheus can't scrape counts as down.
#
# Release 0.1.5 doesn't export synod_active, synod_reliable, synod_peer_reachable, synod_peer_listed and
# synod_peer_trial_failed, so the rules use older metrics too.
groups:
  # Each rule may use the results of the rules above it, so they must stay in one group and in this order.
  - name: synod
    rules:
      # The jobs that belong to Synod, whatever their names are. A job is remembered while all its processes are down.
      - record: job:synod:known
        expr: group by (job) ({__name__=~"synod_.+"} or up{job=~".*synod.*"} or up and on (job) last_over_time(job:synod:known[1d]))

      # The running roles, with their names in `member`. Synod exports the name as `node`. Prometheus renames that label
      # to `exported_node` if the job adds its own `node`, as many Kubernetes jobs do.
      - record: instance:synod:role
        expr: >-
          label_replace(label_replace(group by (job, instance, node, exported_node) (synod_info),
            "member", "$1", "node", "(.+)"), "member", "$1", "exported_node", "(.+)")

      # Multiplying a series by this adds `member` to it. In a server, each role's series have its name. Most series of a
      # separate daemon don't, but it has only one role.
      - record: instance:synod:member
        expr: >-
          instance:synod:role or on (job, instance, node, exported_node)
          (group by (job, instance, node, exported_node) ({__name__=~"synod_.+"}) unless on (job, instance) synod_role_up)
            * on (job, instance) group_left (member) topk by (job, instance) (1, instance:synod:role)

      # The links that work in both directions. Each appears twice, with `member` and `peer` swapped. Members report only
      # their links to other members, so this excludes observers, and processes that have yet to join or were removed.
      - record: instance:synod:reachable
        expr: >-
          max by (job, instance, member, peer) (
            synod_peer_reachable * on (job, instance, node, exported_node) group_left (member) instance:synod:member)
          or max by (job, instance, member, peer) (
            synod_peer_up * on (job, instance, node, exported_node) group_left (member) instance:synod:member)
      - record: link:synod:connected
        expr: >-
          group by (job, member, peer) (instance:synod:reachable == 1)
          and on (job, member, peer) label_replace(label_replace(label_replace(instance:synod:reachable == 1,
            "swap", "$1", "member", "(.+)"), "member", "$1", "peer", "(.+)"), "peer", "$1", "swap", "(.+)")

      # Only connected members are asked about the cluster. Another process may be left over from before a restore or a
      # membership change, and may even have the name of a member.
      - record: instance:synod:connected
        expr: >-
          instance:synod:member and on (job, instance, member)
          (instance:synod:reachable == 1 and on (job, member, peer) link:synod:connected)

      # The configured members, including those that are down, and the number of acceptors in a quorum.
      - record: peer:synod:member
        expr: group by (job, peer) (instance:synod:reachable and on (job, instance, member) instance:synod:connected)
      - record: job:synod:quorum
        expr: >-
          max by (job) (synod_quorum and on (job, instance, node, exported_node) instance:synod:connected)
          or max by (job) (synod_quorum)

      # The acceptors have dropped the slots below the floor. Learners are scraped at other moments than acceptors, so
      # they are compared with a floor that is older than their own samples.
      - record: job:synod:floor_slot
        expr: >-
          max by (job) (
            min_over_time(synod_acceptor_floor_slot[2m]) and on (job, instance, node, exported_node) instance:synod:connected)

      # A member is active if it can do its job. It is reliable if the cluster could also depend on it after another
      # member has failed.
      - record: instance:synod:active
        expr: >-
          instance:synod:role unless on (job, instance, member) (
            synod_active == 0 or synod_acceptor_open == 0 or synod_acceptor_disk_full == 1
            or synod_learner_in_doubt == 1 or synod_learner_transferred_bytes > 0
            or synod_learner_known_slot - synod_learner_applied_slot > 1000
            or synod_learner_applied_slot + 1 < on (job) group_left job:synod:floor_slot
          ) * on (job, instance, node, exported_node) group_left (member) instance:synod:member
      - record: instance:synod:reliable
        expr: >-
          instance:synod:active unless on (job, instance, member) (
            synod_reliable == 0 or (synod_healthy == 0 unless synod_reliable)
            or synod_corrupt == 1 or synod_learner_disk_full == 1
            or synod_learner_synced_slot + 1 < on (job) group_left job:synod:floor_slot
          ) * on (job, instance, node, exported_node) group_left (member) instance:synod:member

      # The links that couldn't be connected again, with the dialing side in `member`. A slow disk or process at either
      # end explains a timeout.
      - record: member:synod:slow
        expr: group by (job, member) (instance:synod:connected and on (job, instance, node, exported_node) synod_slow == 1)
      - record: link:synod:failed_trial
        expr: >-
          group by (job, member, peer) (
            (synod_peer_trial_failed == 1) * on (job, instance, node, exported_node) group_left (member) instance:synod:connected
            unless on (job, member, cause) label_replace(member:synod:slow, "cause", "timeout", "", "")
            unless on (job, peer, cause)
              label_replace(label_replace(member:synod:slow, "cause", "timeout", "", ""), "peer", "$1", "member", "(.+)"))

      # The links between active members, and the links between reliable members that would survive a restart.
      - record: link:synod:active
        expr: >-
          link:synod:connected and on (job, member) instance:synod:active
          and on (job, peer) label_replace(instance:synod:active, "peer", "$1", "member", "(.+)")
      - record: link:synod:reliable
        expr: >-
          link:synod:connected and on (job, member) instance:synod:reliable
          and on (job, peer) label_replace(instance:synod:reliable, "peer", "$1", "member", "(.+)")
          unless link:synod:failed_trial
          unless on (job, member, peer) label_replace(label_replace(label_replace(link:synod:failed_trial,
            "swap", "$1", "member", "(.+)"), "member", "$1", "peer", "(.+)"), "peer", "$1", "swap", "(.+)")

      # The cluster serves if its leader reaches a quorum and a learner, and some learner reaches a quorum. A leader
      # doesn't count if it has had slots in flight for two minutes without getting one chosen.
      - record: member:synod:has_quorum
        expr: count by (job, member) (link:synod:active{peer=~"a.+"}) >= on (job) group_left job:synod:quorum
      - record: member:synod:leader
        expr: >-
          group by (job, member) ((
            synod_proposer_leading == 1 unless (
              min_over_time(synod_proposer_slots_in_flight[2m]) > 0 and changes(synod_proposer_chosen_slot[2m]) == 0
              and count_over_time(synod_proposer_chosen_slot[2m]) > 1)
          ) * on (job, instance, node, exported_node) group_left (member) instance:synod:member)
      - record: job:synod:serving
        expr: >-
          group by (job) (
            link:synod:active{peer=~"l.+"} and on (job, member) member:synod:leader
            and on (job, member) member:synod:has_quorum and on (job) member:synod:has_quorum{member=~"l.+"})

      # How many acceptors each proposer and learner could lose. It needs a quorum, and to find the others after a
      # restart, it needs one acceptor that its cluster file lists.
      - record: member:synod:listed_acceptors
        expr: >-
          count by (job, member) (
            link:synod:reliable{peer=~"a.+"} unless on (job, member, peer)
            (synod_peer_listed == 0) * on (job, instance, node, exported_node) group_left (member) instance:synod:connected)
      - record: member:synod:spare_acceptors
        expr: >-
          label_replace(
            count by (job, member) (link:synod:reliable{peer=~"a.+"}) - on (job) group_left job:synod:quorum
            <= member:synod:listed_acceptors - 1 or member:synod:listed_acceptors - 1,
          "peer", "$1", "member", "(.+)")

      # The pairs of a proposer (`member`) and a learner (`peer`) that could serve together.
      - record: link:synod:could_serve
        expr: >-
          link:synod:reliable{member=~"p.+", peer=~"l.+"}
          and on (job, member) member:synod:spare_acceptors >= 0 and on (job, peer) member:synod:spare_acceptors >= 0

      # A job that consists of separate gateways has no proposers, so its gateways say whether there is a leader.
      - alert: SynodNoLeader
        expr: >-
          max by (job) (synod_proposer_leading) == 0
          or job:synod:known unless on (job) synod_proposer_leading
            unless on (job) (etcd_server_has_leader == 1 unless on (job) synod_info)
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} has no leader, so writes fail. Run `synod status` to see which processes are down or cut off."

      # This compares samples from several scrapes, so it waits longer. It doesn't repeat the page above.
      - alert: SynodUnavailable
        expr: >-
          group by (job) (instance:synod:role{member=~"[apl][0-9]+"}) unless job:synod:serving
          unless on (job) ALERTS{alertname="SynodNoLeader", alertstate="firing"}
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} can't serve reads or writes: it lacks a working learner or a quorum of acceptors, or the links to them. Run `synod status`, and follow its `outage` line."
      - alert: SynodLoading
        expr: group by (job) (synod_learner_loading == 1)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} refuses requests until a restore, recovery or import has finished. If that was interrupted, run the command that `synod status` prints."

      # In an outage, no role has a spare member. The next three alerts don't repeat the outage's page, unless too few
      # acceptors are left.
      - record: job:synod:outage
        expr: group by (job) (ALERTS{alertname=~"SynodNoLeader|SynodUnavailable", alertstate="firing"})

      # An acceptor counts once, even if its server is scraped at several ports.
      - alert: SynodNoMoreFailures
        expr: >-
          (sum by (job) (
              max by (job, exported_node) (synod_acceptor_open{exported_node!=""})
              or max by (job, node) (synod_acceptor_open{exported_node="", node=~"a[0-9]+"})
              or synod_acceptor_open{exported_node="", node!~"a[0-9]+"}) <= job:synod:quorum
            or group by (job) (peer:synod:member) unless job:synod:outage unless on (job) (
              link:synod:could_serve unless on (job) max by (job) (synod_spare_disks{kind="acceptor"}) == 0
              and on (job, member) member:synod:spare_acceptors > 0 and on (job, peer) member:synod:spare_acceptors > 0))
          unless count by (job) (peer:synod:member{peer=~"a.+"}) <= job:synod:quorum
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} can't tolerate the failure of another acceptor. Run `synod status`, and start or repair the members and links that it reports."
      - alert: SynodNoSpareProposer
        expr: >-
          count by (job) (peer:synod:member{peer=~"p.+"}) > 1 unless job:synod:outage
          unless count by (job) (group by (job, member) (link:synod:could_serve)) > 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} has no proposer left that could replace the leader. Run `synod status`, and start or repair the members and links that it reports."
      - alert: SynodNoSpareLearner
        expr: >-
          count by (job) (peer:synod:member{peer=~"l.+"}) > 1 unless job:synod:outage
          unless count by (job) (group by (job, peer) (link:synod:could_serve)) > 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} can't tolerate the failure of another learner. Run `synod status`, and start or repair the members and links that it reports."

      - alert: SynodProcessDown
        expr: up == 0 and on (job) job:synod:known
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "Prometheus can't scrape {{ $labels.instance }}. If `synod status` shows it as down, start it. Otherwise, read the error on Prometheus's Targets page."
      - alert: SynodRoleDown
        expr: synod_role_up == 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} has stopped or hangs, although its server {{ $labels.instance }} is running. Request /readyz from that server to see the reason."
      - alert: SynodDiskFull
        expr: synod_acceptor_disk_full == 1 or synod_learner_disk_full == 1
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} is full. Enlarge it, or delete files outside the data directory. The process then resumes automatically."
      - alert: SynodDiskAlmostFull
        expr: synod_disk_free_bytes < synod_data_bytes
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has less free space than its data uses. Enlarge it, or delete files outside the data directory."

      # The quota can refuse a large write before 90% of it is used.
      - alert: SynodClusterFull
        expr: >-
          max by (job) (synod_learner_quota_used_bytes / (synod_learner_quota_bytes > 0)) > 0.9
          or group by (job) (synod_learner_quota_exceeded == 1)
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} has used over 90% of its storage quota, or the quota is refusing writes. Run `synod du` to find keys to delete, or raise the quota with `synod admin limit --total-bytes`."
      - alert: SynodCorruption
        expr: synod_corrupt == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has corrupt data that it hasn't repaired. Don't restart it. Run `synod status`, and follow its advice."

      # The first scrape after a start may already count a file, which `increase` alone would miss.
      - alert: SynodScrubFailed
        expr: >-
          increase(synod_scrub_corrupt_files_total[1d]) > 0 or synod_scrub_unchecked_files > 0
          or (synod_scrub_corrupt_files_total > 0 unless synod_scrub_corrupt_files_total offset 1d)
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has found a corrupt or unreadable file. Look up the file in its log, and check the disk for hardware errors."
      - alert: SynodMemoryShort
        expr: synod_learner_move_blocked == 1
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} is running out of memory, and can't switch to the disk engine. Run `synod status`, and follow its warning."
      - alert: SynodSlowDisk
        expr: histogram_quantile(0.99, rate(synod_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Over 1% of the disk syncs of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} take longer than 0.1 s, which can delay writes. Move other I/O off that disk, or use a faster one."

      # Each process measures over its last few seconds, so these two need no `for`.
      - alert: SynodSlow
        expr: synod_slow == 1
        labels: { severity: ticket }
        annotations:
          summary: "The {{ $labels.part }} of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} is slow. Run `synod status` for the measurements, and check the host's disk and CPU load."
      - alert: SynodSlowLink
        expr: >-
          synod_peer_slow == 1 unless on (job, peer) label_replace(
            instance:synod:member and on (job, instance, node, exported_node) synod_slow == 1, "peer", "$1", "member", "(.+)")
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} answers {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} late or not at all. Check the network between them, and the log of {{ $labels.peer }} for a hanging disk."
      - alert: SynodLinkDown
        expr: synod_peer_up == 0 and on (job, peer) label_replace(instance:synod:role, "peer", "$1", "member", "(.+)")
        for: 5s
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} isn't connected to {{ $labels.peer }}, although both are running. Check the network and firewalls between them, and their logs for refused connections."
      - alert: SynodSiteNeeded
        expr: synod_site_may_be_lost == 0 and on (job, site) max by (job, site) (max_over_time(synod_site_may_be_lost[1d])) == 1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "Cluster {{ $labels.job }} would no longer survive the loss of site {{ $labels.site }}. Run `synod status`, and start or repair the members at the other sites."
      - alert: SynodManyElections
        expr: max by (job) (max_over_time(synod_proposer_round[10m])) - max by (job) (min_over_time(synod_proposer_round[10m])) > 5
        labels: { severity: ticket }
        annotations:
          summary: "Cluster {{ $labels.job }} has had more than five elections in ten minutes. Run `synod status`, and look for slow disks, processes and links."
      - alert: SynodLearnerBehind
        expr: synod_learner_known_slot - synod_learner_applied_slot > 10000
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has been over 10,000 slots behind for five minutes. Run `synod status` to see whether it is slow, stalled or fetching a snapshot."
      - alert: SynodLearnerInDoubt
        expr: synod_learner_in_doubt == 1
        labels: { severity: page }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has stopped serving, because its state differs from another learner's. Keep its data directory, and run `synod admin divergence`."
      - alert: SynodCertificateEnds
        expr: synod_certificate_end_seconds - time() < 30 * 24 * 3600
        labels: { severity: ticket }
        annotations:
          summary: "A certificate or CA of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} expires within 30 days, and its log names the file. Renew it with the tool that issued it, such as `synod admin certificates`."
      - alert: SynodRestarts
        expr: changes(process_start_time_seconds[15m]) > 3 and on (job) job:synod:known
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has restarted more than three times in 15 minutes. Read the last line that it logged before each restart."
      - alert: SynodNamesake
        expr: increase(synod_namesakes_total[10m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Another process is running with the same ID as {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }}. Run `synod status` to find its address, and stop the one that doesn't belong to the cluster."
