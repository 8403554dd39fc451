"""The union of all calls: the body of a CALL frame."""

from tallymark_protocol.messages import (
    accounts,
    alerts,
    bills,
    caps,
    clock,
    cluster,
    corrections,
    customers,
    erasures,
    events,
    feature_usage,
    features,
    handshake,
    joins,
    keys,
    metrics,
    operations,
    plans,
    retention,
    senders,
    single_changes,
    totals,
)

Call = (
    handshake.GetTopology
    | events.StoreEvents
    | events.StoreWithdraw
    | events.TakeWithdraw
    | events.IngestCheck
    | events.QueryEvents
    | events.QueryLatest
    | totals.QueryStatement
    | totals.StoreTotals
    | totals.StoreRealtime
    | totals.QueryTotals
    | totals.QueryRealtime
    | totals.QueryTop
    | totals.QuerySums
    | totals.QueryAccounts
    | alerts.StoreAlerts
    | alerts.StoreTail
    | alerts.QueryAlerts
    | alerts.AlertsFetch
    | alerts.WebhookCreate
    | alerts.WebhookList
    | alerts.WebhookDelete
    | alerts.WebhookDeadLetters
    | alerts.WebhookRedeliver
    | senders.SenderCreate
    | senders.SenderList
    | senders.SenderPause
    | senders.SenderResume
    | senders.SenderDelete
    | senders.SenderSettle
    | senders.SenderCustomers
    | accounts.StoreNames
    | accounts.StoreNameList
    | accounts.StoreForgetName
    | accounts.AccountNumbers
    | accounts.AccountList
    | accounts.AccountForget
    | erasures.ErasureCall
    | erasures.StoreErasureCall
    | joins.JoinCall
    | joins.QueryJoins
    | metrics.StoreSources
    | metrics.StoreMetric
    | metrics.LoadCreate
    | metrics.LoadApply
    | metrics.LoadRevert
    | metrics.LoadDiscard
    | metrics.LoadList
    | metrics.VoidsOpen
    | metrics.MetricBegins
    | metrics.MetricCreate
    | metrics.MetricUpdate
    | metrics.MetricDelete
    | metrics.MetricList
    | features.StoreEntitlement
    | features.FeatureCreate
    | features.FeatureUpdate
    | features.FeatureDelete
    | features.FeatureList
    | features.Entitlement
    | features.ShareGet
    | features.SharesCheck
    | features.StoreShares
    | customers.CustomerList
    | customers.StoreCustomers
    | features.ModelQuoteGet
    | plans.PlanCall
    | plans.SubscriptionCall
    | plans.StoreSubscriptions
    | caps.CapCall
    | caps.StoreCaps
    | bills.BillsCall
    | bills.StoreBills
    | retention.RetentionGet
    | retention.StoreRetention
    | feature_usage.StoreFeatureUsage
    | feature_usage.FeatureUsageCall
    | corrections.StoreCorrections
    | corrections.CorrectionCall
    | single_changes.SingleChangeCall
    | single_changes.TakeRefund
    | single_changes.StoreVoid
    | single_changes.StoreLevel
    | operations.OperationCall
    | keys.KeyCreate
    | keys.KeyList
    | keys.KeyRevoke
    | keys.KeyRequire
    | keys.KeyToken
    | keys.KeyRenewTokens
    | clock.ClockAdvance
    | clock.ClockWatch
    | cluster.StoreStatus
    | cluster.StoreDigest
    | cluster.StoreEndRestore
    | cluster.StoreBackup
    | cluster.StoreBackupRead
    | cluster.ClusterStatus
    | cluster.ClusterDrain
    | cluster.ClusterRebalance
    | cluster.ClusterReplace
    | cluster.ClusterRecover
    | cluster.ClusterEndRestore
    | cluster.CoordinatorCall
)
