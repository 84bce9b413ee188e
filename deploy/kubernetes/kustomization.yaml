# The cluster file and the certificates, under a name that stays: running processes take new certificates by themselves.
# The pods of the StatefulSet share this secret, so each can read the certificates of all processes. ca.key isn't in it.
namespace: synod
resources: [synod.yaml]
# Name your image here. To upgrade, change it and run `kubectl apply -k` again.
images:
  - {name: synod, newName: synod, newTag: 0.2.0}
generatorOptions: {disableNameSuffixHash: true}
secretGenerator:
  - name: synod
    files:
      - cluster.toml
      - keys/ca.pem
      - keys/a1.pem
      - keys/a2.pem
      - keys/a3.pem
      - keys/p1.pem
      - keys/p2.pem
      - keys/p3.pem
      - keys/l1.pem
      - keys/l2.pem
      - keys/l3.pem
      - keys/client.pem
      - keys/gateway.pem
