# When somebody must look at a cluster. Each job of Prometheus is one cluster. `severity: page` means now, even at night.
# In a server, each role's series have the label `node`. A daemon has it only in synod_info.
groups:
  - name: synod
    rules:
      # The jobs that are clusters, whatever they are called. A job stays one while all its processes are down.
      - record: job:synod:known
        expr: group by (job) ({__name__=~"synod_.+"} or up{job=~".*synod.*"} or up and on (job) last_over_time(job:synod:known[1d]))
      - alert: SynodNoLeader
        expr: max by (job) (synod_proposer_leading) == 0 or job:synod:known unless group by (job) (synod_proposer_leading)
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "Nobody can write: {{ $labels.job }} has no leader. `synod status` says why"
      # An acceptor counts once, even if its server is scraped at several ports.
      - alert: SynodNoMoreFailures
        expr: sum by (job) (synod_acceptor_open{node=""} or max by (job, node) (synod_acceptor_open{node!=""})) <= max by (job) (synod_quorum)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "One more failure stops {{ $labels.job }}: start the acceptors that are down"
      - alert: SynodProcessDown
        expr: up == 0 and on (job) job:synod:known
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} doesn't answer"
      - alert: SynodRoleDown
        expr: synod_role_up == 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} has stopped or hangs, while its server {{ $labels.instance }} runs: /readyz there says why"
      - alert: SynodDiskFull
        expr: synod_acceptor_disk_full == 1 or synod_learner_disk_full == 1
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} is full: free some space, and it goes on by itself"
      - alert: SynodDiskAlmostFull
        expr: synod_disk_free_bytes < synod_data_bytes
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has less room left than its data takes"
      - alert: SynodClusterFull
        expr: max by (job) (synod_learner_quota_used_bytes / (synod_learner_quota_bytes > 0)) > 0.9
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} has used over 90% of its storage quota: `synod du` shows what fills it"
      - alert: SynodCorruption
        expr: synod_corrupt == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has corrupt data that it hasn't repaired: don't restart it; `synod status` says what to do"
      # The first scrape after a start may already count a file, which `increase` alone would miss.
      - alert: SynodScrubFailed
        expr: >-
          increase(synod_scrub_corrupt_files_total[1d]) > 0 or synod_scrub_unchecked_files > 0
          or (synod_scrub_corrupt_files_total > 0 unless synod_scrub_corrupt_files_total offset 1d)
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} has found a corrupt or unreadable file: check the disk"
      - alert: SynodMemoryShort
        expr: synod_learner_move_blocked == 1
        labels: { severity: ticket }
        annotations:
          summary: "The keys of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} are outgrowing its memory, and can't move to the disk engine: `synod status` says what to do"
      - alert: SynodSlowDisk
        expr: histogram_quantile(0.99, rate(synod_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} takes more than 0.1 s for one sync in a hundred: writes wait for it"
      # The processes judge by their last few seconds, so these two need no `for`.
      - alert: SynodSlow
        expr: synod_slow == 1
        labels: { severity: ticket }
        annotations:
          summary: "The {{ $labels.part }} of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} is slow: `synod status` says how slow"
      - alert: SynodSlowLink
        expr: >-
          synod_peer_slow == 1 unless on (job, peer) label_replace(
          synod_slow{node!=""} == 1 or (synod_info and on (job, instance) synod_slow{node=""} == 1), "peer", "$1", "node", "(.+)")
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} answers {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} late or not at all: their link is slow, or {{ $labels.peer }} hangs"
      - alert: SynodLinkDown
        expr: synod_peer_up == 0 and on (job, peer) label_replace(synod_info, "peer", "$1", "node", "(.+)")
        for: 5s
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} doesn't reach {{ $labels.peer }}, although both run"
      - alert: SynodSiteNeeded
        expr: synod_site_may_be_lost == 0 and on (job, site) max by (job, site) (max_over_time(synod_site_may_be_lost[1d])) == 1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} would no longer survive the loss of the site {{ $labels.site }}: `synod status` says why"
      - alert: SynodManyElections
        expr: max by (job) (max_over_time(synod_proposer_round[10m])) - max by (job) (min_over_time(synod_proposer_round[10m])) > 5
        labels: { severity: ticket }
        annotations:
          summary: "The leader of {{ $labels.job }} changes again and again: is the network or a disk slow?"
      - alert: SynodLearnerBehind
        expr: synod_learner_known_slot - synod_learner_applied_slot > 10000
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} doesn't catch up"
      - alert: SynodLearnerInDoubt
        expr: synod_learner_in_doubt == 1
        labels: { severity: page }
        annotations:
          summary: "The state of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} differs from others': it answers nobody. `synod status` says what to do"
      - alert: SynodCertificateEnds
        expr: synod_certificate_end_seconds - time() < 30 * 24 * 3600
        labels: { severity: ticket }
        annotations:
          summary: "A certificate or authority of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} ends within 30 days, and its log says which: renew it with `synod admin certificates`, or with whatever else issued it"
      - alert: SynodRestarts
        expr: changes(process_start_time_seconds[15m]) > 3 and on (job) job:synod:known
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} starts again and again: its log says why"
      - alert: SynodNamesake
        expr: increase(synod_namesakes_total[10m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Another process runs with the id of {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }}: `synod status` names its address"
