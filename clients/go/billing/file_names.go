package billing

// The names of an outbox's files, without I/O. The Python and JavaScript clients make the same labels, and the same names of kept files.
//
//	CREATED-RANDOM.HOST-PID.LABEL.go-outbox    a segment
//	refused-TIME-RANDOM.CAUSE.go.LABEL.jsonl   kept entries
//
// A label says whom a file is for: cluster-ID, or before a client's first contact at-ADDRESS. A segment without one is for any cluster.

import (
	"regexp"
	"strings"
)

const (
	labelCharactersMax = 120
	damagedSuffix      = ".damaged"
)

var (
	segmentName = regexp.MustCompile(`^(\d+)-\w+\.([0-9a-f]+)-(\d+)(?:\.([\w-]+))?\.go-outbox$`)
	keptName    = regexp.MustCompile(`^refused-[\w-]+\.(\w+)\.go\.[\w-]+\.jsonl$`)
	notInLabels = regexp.MustCompile(`[^a-z0-9-]`)
	localhost   = regexp.MustCompile(`^localhost:`)
)

func labelOf(text string) string {
	label := notInLabels.ReplaceAllString(text, "_")
	return label[:min(len(label), labelCharactersMax)]
}

func clusterLabel(id string) string { return labelOf("cluster-" + id) }

func addressLabel(address string) string {
	_, hostAndPort, _ := strings.Cut(strings.ToLower(address), "://")
	return labelOf("at-" + localhost.ReplaceAllString(hostAndPort, "127.0.0.1:"))
}

// isSpare says whether a file gives way to new events: it has kept entries, or damage.
func isSpare(name string) bool {
	return keptName.MatchString(name) || strings.HasSuffix(name, ".go-outbox"+damagedSuffix)
}
