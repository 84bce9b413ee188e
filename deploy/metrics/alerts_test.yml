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
            exp_annotations: { summary: "Cluster synod can't tolerate the failure of another acceptor. Run `synod status`, and start or repair the members and links that it reports." }
      - eval_time: 5m
        alertname: SynodProcessDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: a2 }
            exp_annotations: { summary: "Prometheus can't scrape a2. If `synod status` shows it as down, start it. Otherwise, read the error on Prometheus's Targets page." }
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
            exp_annotations: { summary: "a1 has found a corrupt or unreadable file. Look up the file in its log, and check the disk for hardware errors." }
      - eval_time: 5m
        alertname: SynodCorruption
        exp_alerts:
          - exp_labels: { severity: page, job: synod, instance: a1 }
            exp_annotations: { summary: "a1 has corrupt data that it hasn't repaired. Don't restart it. Run `synod status`, and follow its advice." }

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
              summary: "l1 at h1 is running out of memory, and can't switch to the disk engine. Run `synod status`, and follow its warning."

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
            exp_annotations: { summary: "Cluster synod has no leader, so writes fail. Run `synod status` to see which processes are down or cut off." }
      - eval_time: 8m
        alertname: SynodNoLeader
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "Cluster synod has no leader, so writes fail. Run `synod status` to see which processes are down or cut off." }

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
              summary: "Cluster synod has had more than five elections in ten minutes. Run `synod status`, and look for slow disks, processes and links."
      - { eval_time: 9m, alertname: SynodCertificateEnds, exp_alerts: [] }
      - eval_time: 11m
        alertname: SynodCertificateEnds
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: a1 }
            exp_annotations:
              summary: "A certificate or CA of a1 expires within 30 days, and its log names the file. Renew it with the tool that issued it, such as `synod admin certificates`."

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
            exp_annotations: { summary: "a1 has restarted more than three times in 15 minutes. Read the last line that it logged before each restart." }
      - eval_time: 60m
        alertname: SynodProcessDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: store, instance: a1 }
            exp_annotations: { summary: "Prometheus can't scrape a1. If `synod status` shows it as down, start it. Otherwise, read the error on Prometheus's Targets page." }
      - eval_time: 60m
        alertname: SynodNoLeader
        exp_alerts:
          - exp_labels: { severity: page, job: store }
            exp_annotations: { summary: "Cluster store has no leader, so writes fail. Run `synod status` to see which processes are down or cut off." }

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
            exp_annotations: { summary: "The disk of h1 is slow. Run `synod status` for the measurements, and check the host's disk and CPU load." }
      - eval_time: 15s
        alertname: SynodSlowLink
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: p1, peer: a2 }
            exp_annotations: { summary: "a2 answers p1 late or not at all. Check the network between them, and the log of a2 for a hanging disk." }
      - eval_time: 15s
        alertname: SynodLinkDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: l1, peer: a2 }
            exp_annotations: { summary: "l1 isn't connected to a2, although both are running. Check the network and firewalls between them, and their logs for refused connections." }
      - eval_time: 3m
        alertname: SynodSiteNeeded
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: p1, site: east }
            exp_annotations:
              summary: "Cluster synod would no longer survive the loss of site east. Run `synod status`, and start or repair the members at the other sites."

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
            exp_annotations: { summary: "a3 has stopped or hangs, although its server s3 is running. Request /readyz from that server to see the reason." }
      - eval_time: 4m
        alertname: SynodNoMoreFailures
        exp_alerts:
          - exp_labels: { severity: page, job: synod }
            exp_annotations: { summary: "Cluster synod can't tolerate the failure of another acceptor. Run `synod status`, and start or repair the members and links that it reports." }
      - eval_time: 15s
        alertname: SynodSlowLink
        exp_alerts:
          - exp_labels: { severity: ticket, job: synod, instance: s3, node: p3, peer: a1 }
            exp_annotations: { summary: "a1 answers p3 at s3 late or not at all. Check the network between them, and the log of a1 for a hanging disk." }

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
            exp_annotations: { summary: "Cluster synod has used over 90% of its storage quota, or the quota is refusing writes. Run `synod du` to find keys to delete, or raise the quota with `synod admin limit --total-bytes`." }

  - name: a large write is refused below 90% of the quota, and a restore doesn't finish
    interval: 1m
    input_series:
      - { series: 'synod_proposer_leading{job="synod", instance="p1"}', values: "1x5" }
      - { series: 'synod_learner_quota_exceeded{job="synod", instance="l1"}', values: "0 1x4" }
      - { series: 'synod_learner_loading{job="synod", instance="l1"}', values: "0 1x4" }
    promql_expr_test:
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodClusterFull"}', value: 1 }
          - { labels: '{job="synod", alertname="SynodLoading"}', value: 1 }

  - name: a job of separate gateways pages only when they have no leader
    interval: 1m
    input_series:
      - { series: 'synod_release_info{job="gateways", instance="g1"}', values: "1x9" }
      - { series: 'etcd_server_has_leader{job="gateways", instance="g1"}', values: "1x4 0x4" }
    promql_expr_test:
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{job="gateways", alertname="SynodNoLeader"}', value: 1 }

  - name: a busy cluster of one server gets stuck, recovers, and then its learner is left behind
    interval: 1m
    input_series:
      - { series: 'synod_info{job="synod", instance="s1", node="a1"}', values: "1x25" }
      - { series: 'synod_info{job="synod", instance="s1", node="p1"}', values: "1x25" }
      - { series: 'synod_info{job="synod", instance="s1", node="l1"}', values: "1x25" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="a1", peer="p1"}', values: "1x25" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="a1", peer="l1"}', values: "1x25" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="p1", peer="a1"}', values: "1x25" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="p1", peer="l1"}', values: "1x25" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="l1", peer="a1"}', values: "1x25" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="l1", peer="p1"}', values: "1x25" }
      - { series: 'synod_quorum{job="synod", instance="s1", node="a1"}', values: "1x25" }
      - { series: 'synod_acceptor_open{job="synod", instance="s1", node="a1"}', values: "1x25" }
      - { series: 'synod_proposer_leading{job="synod", instance="s1", node="p1"}', values: "1x25" }
      - { series: 'synod_proposer_slots_in_flight{job="synod", instance="s1", node="p1"}', values: "3x25" }
      - { series: 'synod_proposer_chosen_slot{job="synod", instance="s1", node="p1"}', values: "100+100x4 500x4 600+100x15" }
      - { series: 'synod_acceptor_floor_slot{job="synod", instance="s1", node="a1"}', values: "150+100x3 450x5 650+100x15" }
      - { series: 'synod_learner_applied_slot{job="synod", instance="s1", node="l1"}', values: "100+100x4 500x4 600+100x5 0x9" }
    promql_expr_test:
      # The acceptor is scraped later than the learner, so its floor is above the learner's sample.
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodUnavailable"}', value: 1 }
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodUnavailable"}', value: 1 }

  - name: the job adds its own `node` label to a server, whose learner later stops working
    interval: 1m
    input_series:
      - { series: 'synod_info{job="synod", instance="s1", node="host", exported_node="a1"}', values: "1x9" }
      - { series: 'synod_info{job="synod", instance="s1", node="host", exported_node="p1"}', values: "1x9" }
      - { series: 'synod_info{job="synod", instance="s1", node="host", exported_node="l1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="host", exported_node="a1", peer="p1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="host", exported_node="a1", peer="l1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="host", exported_node="p1", peer="a1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="host", exported_node="p1", peer="l1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="host", exported_node="l1", peer="a1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="s1", node="host", exported_node="l1", peer="p1"}', values: "1x9" }
      - { series: 'synod_quorum{job="synod", instance="s1", node="host", exported_node="a1"}', values: "1x9" }
      - { series: 'synod_acceptor_open{job="synod", instance="s1", node="host", exported_node="a1"}', values: "1x9" }
      - { series: 'synod_proposer_leading{job="synod", instance="s1", node="host", exported_node="p1"}', values: "1x9" }
      - { series: 'synod_active{job="synod", instance="s1", node="host", exported_node="l1"}', values: "1x4 0x4" }
    promql_expr_test:
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodUnavailable"}', value: 1 }

  - name: an acceptor from before a restore has a higher floor and the name of a member, whose floor rises later
    interval: 1m
    input_series:
      - { series: 'synod_info{job="synod", instance="a1", node="a1"}', values: "1x9" }
      - { series: 'synod_info{job="synod", instance="p1", node="p1"}', values: "1x9" }
      - { series: 'synod_info{job="synod", instance="l1", node="l1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="a1", peer="p1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="a1", peer="l1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="p1", peer="a1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="p1", peer="l1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="l1", peer="a1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="l1", peer="p1"}', values: "1x9" }
      - { series: 'synod_quorum{job="synod", instance="a1"}', values: "1x9" }
      - { series: 'synod_acceptor_open{job="synod", instance="a1"}', values: "1x9" }
      - { series: 'synod_acceptor_floor_slot{job="synod", instance="a1"}', values: "1x4 500x4" }
      - { series: 'synod_proposer_leading{job="synod", instance="p1"}', values: "1x9" }
      - { series: 'synod_learner_applied_slot{job="synod", instance="l1"}', values: "10x9" }
      - { series: 'synod_info{job="synod", instance="old", node="a1"}', values: "1x9" }
      - { series: 'synod_peer_up{job="synod", instance="old", peer="p1"}', values: "0x9" }
      - { series: 'synod_peer_up{job="synod", instance="old", peer="p2"}', values: "0x9" }
      - { series: 'synod_quorum{job="synod", instance="old"}', values: "2x9" }
      - { series: 'synod_acceptor_open{job="synod", instance="old"}', values: "1x9" }
      - { series: 'synod_acceptor_floor_slot{job="synod", instance="old"}', values: "9000x9" }
    promql_expr_test:
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodUnavailable"}', value: 1 }

  - name: a learner's trial handshakes time out while it is slow, then while its peer is slow, and then for no reason
    interval: 1m
    input_series:
      - { series: 'synod_info{job="synod", instance="a1", node="a1"}', values: "1x24" }
      - { series: 'synod_info{job="synod", instance="p1", node="p1"}', values: "1x24" }
      - { series: 'synod_info{job="synod", instance="l1", node="l1"}', values: "1x24" }
      - { series: 'synod_info{job="synod", instance="l2", node="l2"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="p1", peer="a1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="a1", peer="p1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="l1", peer="a1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="a1", peer="l1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="l2", peer="a1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="a1", peer="l2"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="l1", peer="p1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="p1", peer="l1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="l2", peer="p1"}', values: "1x24" }
      - { series: 'synod_peer_up{job="synod", instance="p1", peer="l2"}', values: "1x24" }
      - { series: 'synod_quorum{job="synod", instance="a1"}', values: "1x24" }
      - { series: 'synod_acceptor_open{job="synod", instance="a1"}', values: "1x24" }
      - { series: 'synod_proposer_leading{job="synod", instance="p1"}', values: "1x24" }
      - { series: 'synod_slow{job="synod", instance="l2", part="process"}', values: "1x4 0x14 1x4" }
      - { series: 'synod_slow{job="synod", instance="p1", part="process"}', values: "0x4 1x4 0x14" }
      - { series: 'synod_peer_trial_failed{job="synod", instance="l2", node="l2", peer="p1", cause="timeout"}', values: "1x14 0x9" }
      - { series: 'synod_peer_trial_failed{job="synod", instance="l2", node="l2", peer="p1", cause="error"}', values: "0x19 1x4" }
    promql_expr_test:
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodNoSpareLearner"}', value: 1 }
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 19m
        exp_samples: []
      # Slowness explains no error.
      - expr: group by (job, alertname) (ALERTS{severity="page", alertstate="firing"})
        eval_time: 24m
        exp_samples:
          - { labels: '{job="synod", alertname="SynodNoSpareLearner"}', value: 1 }
