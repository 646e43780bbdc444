# Generated from src/resource.rs by `REWRITE=1 cargo test`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: kvclusters.raft-kv.dev
spec:
  group: raft-kv.dev
  names:
    kind: KvCluster
    plural: kvclusters
    singular: kvcluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.ready
      name: Ready
      type: string
    - jsonPath: .status.leader
      name: Leader
      type: string
    - jsonPath: .status.level
      name: Level
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.message
      name: Status
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A cluster of raft-kv.
        properties:
          spec:
            description: What the cluster should be like.
            properties:
              backups:
                description: Takes backups regularly.
                nullable: true
                properties:
                  claim:
                    description: The PersistentVolumeClaim that holds them.
                    minLength: 1
                    type: string
                  keep:
                    description: How many to keep. Each further backup replaces the oldest.
                    format: uint32
                    maximum: 10000.0
                    minimum: 1.0
                    type: integer
                  plain:
                    default: false
                    description: Allows backups with encryptionSecret. They are not encrypted.
                    type: boolean
                  podAnnotations:
                    additionalProperties:
                      type: string
                    description: Annotations that only the pods of backups get.
                    nullable: true
                    type: object
                  podLabels:
                    additionalProperties:
                      type: string
                    description: Labels that only the pods of backups get.
                    nullable: true
                    type: object
                  resources:
                    description: >-
                      The resources of a backup. By default, it asks for little, and has the limits
                      of a node.
                    nullable: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  schedule:
                    description: When to take them, in the format of a CronJob.
                    type: string
                required:
                - claim
                - keep
                - schedule
                type: object
              clusterDomain:
                description: >-
                  The end of the nodes' host names. The default is the operator's, if the
                  certificate allows it.
                maxLength: 100
                nullable: true
                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                type: string
              encryptionSecret:
                description: A secret with at least 32 random bytes in key, which encrypt the volumes.
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
              env:
                additionalProperties:
                  type: string
                description: More settings of the nodes, such as KV_QUOTA.
                maxProperties: 64
                nullable: true
                type: object
                x-kubernetes-validations:
                - message: the operator sets the addresses, the files and the way to start
                  rule: >-
                    self.all(name,
                    !name.matches('^KV_(ID|.*PORT|BIND_ADDRESS|ADVERTISE|DATA_DIR|PEERS?(_.*)?|JOIN|BOOTSTRAP|LEARNER|RESTORE.*|INSECURE|TLS_.*|.*_FILE)$'))
              finishUpgradeTo:
                description: Finishes the upgrade once all members run this image. There is no way back.
                nullable: true
                type: string
              image:
                description: An image with the programs kv-daemon and kv, of version 0.7.0 or newer.
                pattern: ^\S+$
                type: string
              imagePullSecrets:
                description: The secrets with which the image is pulled.
                items:
                  type: string
                nullable: true
                type: array
              insecure:
                default: false
                description: >-
                  Allows a cluster without certificates or without tokens, which every pod can
                  use.
                type: boolean
              paused:
                default: false
                description: Makes the operator change nothing but the status.
                type: boolean
              podAnnotations:
                additionalProperties:
                  type: string
                description: Annotations for the pods of nodes and backups.
                nullable: true
                type: object
              podLabels:
                additionalProperties:
                  type: string
                description: More labels for the pods of nodes and backups.
                nullable: true
                type: object
              podSecurityContext:
                description: >-
                  Takes the place of the user and the groups 65532 in all pods. With {}, the
                  platform chooses them.
                nullable: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              replicas:
                description: "The number of members: 1, or 3 to 9."
                format: uint32
                maximum: 9.0
                minimum: 1.0
                type: integer
              resources:
                description: The resources of each node. The default is half a CPU and 2Gi of memory.
                nullable: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              restore:
                description: The backup that a new cluster starts from. It has no effect after that.
                nullable: true
                properties:
                  claim:
                    description: The PersistentVolumeClaim that holds the backup.
                    minLength: 1
                    type: string
                  file:
                    description: Its path in that volume.
                    minLength: 1
                    type: string
                required:
                - claim
                - file
                type: object
              scheduling:
                description: Where the pods run. By default, each needs a machine of its own.
                nullable: true
                properties:
                  affinity:
                    nullable: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nodeSelector:
                    additionalProperties:
                      type: string
                    nullable: true
                    type: object
                  priorityClassName:
                    nullable: true
                    type: string
                  tolerations:
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    type: array
                  topologySpreadConstraints:
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    type: array
                type: object
              securityContext:
                description: Adds to the security context of all containers.
                nullable: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              storage:
                description: The volume of each member.
                properties:
                  className:
                    description: The storage class, if not the default one.
                    maxLength: 253
                    nullable: true
                    type: string
                  size:
                    description: The size, such as 20Gi. It can grow if the storage class allows that.
                    maxLength: 8
                    pattern: ^[1-9][0-9]{0,5}(Mi|Gi|Ti)$
                    type: string
                required:
                - size
                type: object
              tlsSecret:
                description: >-
                  A secret with the nodes' certificate in tls.crt and tls.key, and its CA in
                  ca.crt.
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
              tokensSecret:
                description: >-
                  A secret with the file of `kv token new` in tokens, and an admin's token in
                  operator-token.
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
            required:
            - image
            - replicas
            - storage
            type: object
            x-kubernetes-validations:
            - message: "two replicas stop when either fails: choose 1, or 3 or more"
              rule: self.replicas != 2
            - message: "set tlsSecret and tokensSecret, or allow everybody in with insecure: true"
              rule: self.insecure || has(self.tlsSecret) && has(self.tokensSecret)
            - message: tokensSecret needs tlsSecret, because nodes know each other by certificates
              rule: has(self.tlsSecret) || !has(self.tokensSecret)
            - message: "TLS cannot be turned on or off: restore a backup into a new cluster"
              rule: has(self.tlsSecret) == has(oldSelf.tlsSecret)
            - message: "tokens cannot be turned off: restore a backup into a new cluster"
              rule: has(self.tokensSecret) || !has(oldSelf.tokensSecret)
            - message: "encryptionSecret cannot change: restore a backup into a new cluster"
              rule: >-
                has(self.encryptionSecret) == has(oldSelf.encryptionSecret) &&
                (!has(self.encryptionSecret) || self.encryptionSecret == oldSelf.encryptionSecret)
            - message: "storage.className cannot change: restore a backup into a new cluster"
              rule: >-
                has(self.storage.className) == has(oldSelf.storage.className) &&
                (!has(self.storage.className) || self.storage.className == oldSelf.storage.className)
            - message: only a new cluster can start from a backup
              rule: has(oldSelf.restore) || !has(self.restore)
          status:
            default:
              observedGeneration: -1
            description: What the operator has seen last.
            nullable: true
            properties:
              clusterId:
                description: The id of the Raft cluster. No other is ever founded for this resource.
                nullable: true
                type: string
              conditions:
                default: []
                description: |-
                  Ready: a majority serves. Reconciled: all is as the spec says; otherwise there is Reconciling,
                  or Stalled if a person has to act. BackedUp: backups succeed.
                items:
                  properties:
                    lastTransitionTime:
                      type: string
                    message:
                      type: string
                    observedGeneration:
                      format: int64
                      nullable: true
                      type: integer
                    reason:
                      type: string
                    status:
                      type: string
                    type:
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              lastBackup:
                description: The newest good backup.
                nullable: true
                properties:
                  file:
                    description: Its name in the claim for backups.
                    type: string
                  time:
                    description: When it was complete.
                    type: string
                required:
                - file
                - time
                type: object
              leader:
                nullable: true
                type: string
              level:
                description: The level of the cluster, which rises when an upgrade is finished.
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              message:
                description: What the operator does, or waits for.
                nullable: true
                type: string
              observedGeneration:
                description: >-
                  The generation of the spec that this status is about, or -1 until an operator
                  has looked.
                format: int64
                nullable: true
                type: integer
              problems:
                default: []
                description: >-
                  What the nodes say is wrong, and how their processes have failed in the last
                  hour.
                items:
                  type: string
                type: array
              ready:
                description: The members that serve, and how many the spec asks for.
                nullable: true
                type: string
              replicas:
                description: The number of members.
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              volumeSize:
                description: The size that the volumes were given.
                maxLength: 32
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: KvCluster
        type: object
        x-kubernetes-validations:
        - message: the name must begin with a letter, and have no dot and at most 40 characters
          rule: self.metadata.name.matches('^[a-z][-a-z0-9]{0,39}$')
        - message: "volumes cannot shrink: storage.size must be at least status.volumeSize"
          rule: "!has(oldSelf.status) || !has(oldSelf.status.volumeSize) || self.spec.storage.size == oldSelf.spec.storage.size || !quantity(self.spec.storage.size).isLessThan(quantity(oldSelf.status.volumeSize))"
    served: true
    storage: true
    subresources:
      scale:
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
