"""The newest version of each Kafka API that this package implements.

A later ``streambus-protocol`` encodes later versions too, which this package must not negotiate.
Written by ``python -m tools.api_versions``; do not edit by hand.
"""

VERSIONS_MAX: dict[int, int] = {
    0: 13,  # Produce
    1: 18,  # Fetch
    2: 11,  # ListOffsets
    3: 13,  # Metadata
    8: 10,  # OffsetCommit
    9: 10,  # OffsetFetch
    10: 6,  # FindCoordinator
    11: 9,  # JoinGroup
    12: 4,  # Heartbeat
    13: 5,  # LeaveGroup
    14: 5,  # SyncGroup
    15: 6,  # DescribeGroups
    16: 5,  # ListGroups
    17: 1,  # SaslHandshake
    18: 5,  # ApiVersions
    19: 7,  # CreateTopics
    20: 6,  # DeleteTopics
    21: 2,  # DeleteRecords
    22: 6,  # InitProducerId
    23: 4,  # OffsetForLeaderEpoch
    24: 5,  # AddPartitionsToTxn
    25: 4,  # AddOffsetsToTxn
    26: 5,  # EndTxn
    27: 2,  # WriteTxnMarkers
    28: 6,  # TxnOffsetCommit
    29: 3,  # DescribeAcls
    30: 3,  # CreateAcls
    31: 3,  # DeleteAcls
    32: 4,  # DescribeConfigs
    33: 2,  # AlterConfigs
    34: 2,  # AlterReplicaLogDirs
    35: 5,  # DescribeLogDirs
    36: 2,  # SaslAuthenticate
    37: 3,  # CreatePartitions
    42: 3,  # DeleteGroups
    43: 2,  # ElectLeaders
    44: 1,  # IncrementalAlterConfigs
    45: 1,  # AlterPartitionReassignments
    46: 0,  # ListPartitionReassignments
    47: 0,  # OffsetDelete
    48: 1,  # DescribeClientQuotas
    49: 1,  # AlterClientQuotas
    50: 0,  # DescribeUserScramCredentials
    51: 0,  # AlterUserScramCredentials
    55: 2,  # DescribeQuorum
    60: 2,  # DescribeCluster
    61: 0,  # DescribeProducers
    65: 0,  # DescribeTransactions
    66: 2,  # ListTransactions
    68: 1,  # ConsumerGroupHeartbeat
    69: 1,  # ConsumerGroupDescribe
    74: 1,  # ListConfigResources
    75: 0,  # DescribeTopicPartitions
    76: 1,  # ShareGroupHeartbeat
    77: 1,  # ShareGroupDescribe
    78: 2,  # ShareFetch
    79: 2,  # ShareAcknowledge
    90: 1,  # DescribeShareGroupOffsets
    91: 0,  # AlterShareGroupOffsets
    92: 0,  # DeleteShareGroupOffsets
}
