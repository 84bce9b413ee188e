# promtool test rules deploy/metrics/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: a dead acceptor, then a second one
    interval: 15s
    input_series:
      - { series: 'up{job="synod", instance="a1"}', values: "1x40" }
      - { series: 'up{job="synod", instance="a2"}', values: "1x4 0x36" }
      - { series: 'synod_acceptor_open{job="synod", instance="a1"}', values: "1x40" }
      - { series: 'synod_acceptor_open{job="synod", instance="a2"}', values: "1x4 stale" }
      - { series: 'synod_acceptor_open{job="synod", instance="a3"}', values: "1x40" }
      - { series: 'synod_quorum{job="synod", instance="a1"}', values: "2x40" }
      - { series: 'synod_proposer_leading{job="synod", instance="p1"}', values: "1x40" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SynodNoMoreFailures, exp_alerts: [] }
      - eval_time: 5m
        alertname: SynodNoMoreFailures
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "One more failure stops synod: start the acceptors that are down" }
      - eval_time: 5m
        alertname: SynodProcessDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: a2 }
            exp_annotations: { summary: "a2 doesn't answer" }
      - { eval_time: 5m, alertname: SynodNoLeader, exp_alerts: [] }

  - name: corruption that is found, and isn't repaired
    interval: 1m
    input_series:
      - { series: 'synod_corrupt{job="synod", instance="a1"}', values: "0 0 1x4" }
      - { series: 'synod_scrub_corrupt_files_total{job="synod", instance="a1"}', values: "0 0 1x4" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SynodScrubFailed, exp_alerts: [] }
      - { eval_time: 3m, alertname: SynodCorruption, exp_alerts: [] }
      - eval_time: 3m
        alertname: SynodScrubFailed
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: a1 }
            exp_annotations: { summary: "a1 has found a corrupt or unreadable file: check the disk" }
      - eval_time: 5m
        alertname: SynodCorruption
        exp_alerts:
          - exp_labels: { severity: page, job: synod, instance: a1 }
            exp_annotations: { summary: "a1 has corrupt data that it hasn't repaired: don't restart it; `synod status` says what to do" }

  - name: a learner that can't move to the disk engine
    interval: 1m
    input_series:
      - { series: 'synod_learner_move_blocked{job="synod", instance="h1", node="l1"}', values: "0 0 1 1" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SynodMemoryShort, exp_alerts: [] }
      - eval_time: 3m
        alertname: SynodMemoryShort
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: h1, node: l1 }
            exp_annotations:
              summary: "The keys of l1 at h1 are outgrowing its memory, and can't move to the disk engine: `synod status` says what to do"

  - name: no leader, and then no proposer either
    interval: 15s
    input_series:
      - { series: 'up{job="synod", instance="p1"}', values: "1x20 0x20" }
      - { series: 'synod_proposer_leading{job="synod", instance="p1"}', values: "1x4 0x16 stale" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SynodNoLeader, exp_alerts: [] }
      - eval_time: 3m
        alertname: SynodNoLeader
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "Nobody can write: synod has no leader. `synod status` says why" }
      - eval_time: 8m
        alertname: SynodNoLeader
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "Nobody can write: synod has no leader. `synod status` says why" }

  - name: elections again and again, and a certificate that ends
    interval: 1m
    input_series:
      - { series: 'synod_proposer_round{job="synod", instance="p1"}', values: "1x10 2+1x20" }
      - { series: 'synod_certificate_end_seconds{job="synod", instance="a1"}', values: "2592600x30" }
    alert_rule_test:
      - { eval_time: 9m, alertname: SynodManyElections, exp_alerts: [] }
      - eval_time: 20m
        alertname: SynodManyElections
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod }
            exp_annotations:
              summary: "The leader of synod changes again and again: is the network or a disk slow?"
      - { eval_time: 9m, alertname: SynodCertificateEnds, exp_alerts: [] }
      - eval_time: 11m
        alertname: SynodCertificateEnds
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: a1 }
            exp_annotations:
              summary: "A certificate or authority of a1 ends within 30 days, and its log says which: renew it with `synod admin certificates`, or with whatever else issued it"

  - name: a cluster of any name restarts and then stays down, and so does another program
    interval: 1m
    input_series:
      - { series: 'synod_info{job="store", instance="a1"}', values: "1x10 stale" }
      - { series: 'up{job="store", instance="a1"}', values: "1x10 0x60" }
      - { series: 'up{job="web", instance="w"}', values: "1x10 0x60" }
      - { series: 'process_start_time_seconds{job="store", instance="a1"}', values: "0+60x10" }
      - { series: 'process_start_time_seconds{job="web", instance="w"}', values: "0+60x10" }
    alert_rule_test:
      - eval_time: 9m
        alertname: SynodRestarts
        exp_alerts:
          - exp_labels: { severity: ticket, job: store, instance: a1 }
            exp_annotations: { summary: "a1 starts again and again: its log says why" }
      - eval_time: 60m
        alertname: SynodProcessDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: store, instance: a1 }
            exp_annotations: { summary: "a1 doesn't answer" }
      - eval_time: 60m
        alertname: SynodNoLeader
        exp_alerts:
          - exp_labels: { severity: page, job: store }
            exp_annotations: { summary: "Nobody can write: store has no leader. `synod status` says why" }

  - name: a slow disk is named, and not the links to it; so are a slow link, a cut one, and a site
    interval: 15s
    input_series:
      - { series: 'synod_info{job="synod", instance="h1", node="a1"}', values: "1x20" }
      - { series: 'synod_info{job="synod", instance="h2", node="a2"}', values: "1x20" }
      - { series: 'synod_slow{job="synod", instance="h1", part="disk"}', values: "0 1x19" }
      - { series: 'synod_peer_slow{job="synod", instance="p1", peer="a1"}', values: "0 1x19" }
      - { series: 'synod_peer_slow{job="synod", instance="p1", peer="a2"}', values: "0 1x19" }
      - { series: 'synod_peer_up{job="synod", instance="l1", peer="a2"}', values: "0x20" }
      - { series: 'synod_peer_up{job="synod", instance="l1", peer="a3"}', values: "0x20" }
      - { series: 'synod_site_may_be_lost{job="synod", instance="p1", site="east"}', values: "1 0x19" }
      - { series: 'synod_site_may_be_lost{job="synod", instance="p1", site="west"}', values: "0x20" }
    alert_rule_test:
      - eval_time: 15s
        alertname: SynodSlow
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: h1, part: disk }
            exp_annotations: { summary: "The disk of h1 is slow: `synod status` says how slow" }
      - eval_time: 15s
        alertname: SynodSlowLink
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: p1, peer: a2 }
            exp_annotations: { summary: "a2 answers p1 late or not at all: their link is slow, or a2 hangs" }
      - eval_time: 15s
        alertname: SynodLinkDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: l1, peer: a2 }
            exp_annotations: { summary: "l1 doesn't reach a2, although both run" }
      - eval_time: 3m
        alertname: SynodSiteNeeded
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: p1, site: east }
            exp_annotations:
              summary: "synod would no longer survive the loss of the site east: `synod status` says why"

  - name: a role of a server stops, another is slow, and one server is scraped at two ports
    interval: 15s
    input_series:
      - { series: 'synod_role_up{job="synod", instance="s1", node="a1"}', values: "1x20" }
      - { series: 'synod_role_up{job="synod", instance="s3", node="a3"}', values: "1x4 0x16" }
      - { series: 'synod_acceptor_open{job="synod", instance="s1", node="a1"}', values: "1x20" }
      - { series: 'synod_acceptor_open{job="synod", instance="s1:7201", node="a1"}', values: "1x20" }
      - { series: 'synod_acceptor_open{job="synod", instance="daemon"}', values: "1x20" }
      - { series: 'synod_acceptor_open{job="synod", instance="s3", node="a3"}', values: "1x4 stale" }
      - { series: 'synod_quorum{job="synod", instance="s1", node="a1"}', values: "2x20" }
      - { series: 'synod_info{job="synod", instance="s1", node="a1"}', values: "1x20" }
      - { series: 'synod_info{job="synod", instance="s1", node="l1"}', values: "1x20" }
      - { series: 'synod_slow{job="synod", instance="s1", node="l1", part="disk"}', values: "1x20" }
      - { series: 'synod_peer_slow{job="synod", instance="s3", node="p3", peer="a1"}', values: "1x20" }
      - { series: 'synod_peer_slow{job="synod", instance="s3", node="p3", peer="l1"}', values: "1x20" }
    alert_rule_test:
      - { eval_time: 3m, alertname: SynodRoleDown, exp_alerts: [] }
      - { eval_time: 3m, alertname: SynodNoMoreFailures, exp_alerts: [] }
      - eval_time: 4m
        alertname: SynodRoleDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: s3, node: a3 }
            exp_annotations: { summary: "a3 has stopped or hangs, while its server s3 runs: /readyz there says why" }
      - eval_time: 4m
        alertname: SynodNoMoreFailures
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "One more failure stops synod: start the acceptors that are down" }
      - eval_time: 15s
        alertname: SynodSlowLink
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: s3, node: p3, peer: a1 }
            exp_annotations: { summary: "a1 answers p3 at s3 late or not at all: their link is slow, or a1 hangs" }

  - name: one cluster fills its quota, and another has none
    interval: 15s
    input_series:
      - { series: 'synod_learner_quota_bytes{job="synod", instance="l1"}', values: "100x20" }
      - { series: 'synod_learner_quota_used_bytes{job="synod", instance="l1"}', values: "80x10 95x9" }
      - { series: 'synod_learner_quota_bytes{job="other", instance="l1"}', values: "0x20" }
      - { series: 'synod_learner_quota_used_bytes{job="other", instance="l1"}', values: "0x20" }
    alert_rule_test:
      - { eval_time: 2m, alertname: SynodClusterFull, exp_alerts: [] }
      - eval_time: 4m
        alertname: SynodClusterFull
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "synod has used over 90% of its storage quota: `synod du` shows what fills it" }
