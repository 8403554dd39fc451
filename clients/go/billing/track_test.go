package billing_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tallymark/billing"
)

// tracking is a metric, an outbox, and a way to the server that a test can break.
type tracking struct {
	*testing.T
	admin          *billing.Client
	ctx            context.Context
	metric, folder string
	proxy          string
	isAway         atomic.Bool
	lostAnswers    atomic.Int32
}

func newTracking(t *testing.T) *tracking {
	client, ctx := connect(t)
	f := &tracking{T: t, admin: client, ctx: ctx, metric: fmt.Sprintf("tracked_%d", time.Now().UnixNano()), folder: t.TempDir()}
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: f.metric, AggType: billing.AggSum}))
	t.Cleanup(func() { must(t, client.Metrics.Delete(ctx, f.metric)) })
	proxy := httptest.NewServer(http.HandlerFunc(f.forward))
	t.Cleanup(proxy.Close)
	f.proxy = proxy.Listener.Addr().String()
	return f
}

func (f *tracking) forward(writer http.ResponseWriter, request *http.Request) {
	if f.isAway.Load() {
		panic(http.ErrAbortHandler)
	}
	if request.Header.Get("Authorization") == "Bearer revoked" { // the server of the tests requires no key
		http.Error(writer, `{"code": "unauthenticated", "detail": "the key is revoked"}`, http.StatusUnauthorized)
		return
	}
	request.RequestURI, request.URL.Scheme, request.URL.Host = "", "http", os.Getenv("TALLYMARK_ADDRESS")
	answer, err := http.DefaultTransport.RoundTrip(request)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer answer.Body.Close()
	if request.ContentLength > int64(len("[]")) && f.lostAnswers.Add(-1) >= 0 {
		panic(http.ErrAbortHandler)
	}
	writer.WriteHeader(answer.StatusCode)
	io.Copy(writer, answer.Body)
}

func (f *tracking) client(options ...billing.Option) *billing.Client {
	client, err := billing.New([]string{f.proxy}, append([]billing.Option{billing.WithKey(os.Getenv("TALLYMARK_KEY"))}, options...)...)
	must(f.T, err)
	f.Cleanup(func() { abandon(client) })
	return client
}

func (f *tracking) event(value int64) billing.Event {
	return billing.Event{Account: "a", MetricCode: f.metric, Value: value}
}

func (f *tracking) expectTotal(total int64) {
	f.Helper()
	period := billing.Period{Start: time.Now().Add(-time.Hour).Truncate(time.Hour), End: time.Now().Add(2 * time.Hour).Truncate(time.Hour)}
	usage, err := f.admin.Query(f.ctx, billing.QueryRequest{Account: "a", MetricCode: f.metric, Period: period})
	must(f.T, err)
	if usage.Value.Sum != total {
		f.Fatalf("the total is %d, not %d", usage.Value.Sum, total)
	}
}

func (f *tracking) segments() []string {
	paths, err := filepath.Glob(filepath.Join(f.folder, "*.go-outbox"))
	must(f.T, err)
	return paths
}

// leave leaves events in the outbox, and returns their file with its content. All records have the same size.
func (f *tracking) leave(values ...int64) (string, []byte) {
	f.isAway.Store(true)
	defer f.isAway.Store(false)
	client := f.client(billing.WithOutbox(f.folder))
	for _, value := range values {
		one := f.event(value)
		one.Timestamp = time.Now().Truncate(time.Second)
		must(f.T, client.Track(one))
	}
	var unsent *billing.UnsentError
	if err := abandon(client); !errors.As(err, &unsent) || unsent.Outbox != f.folder {
		f.Fatal(err)
	}
	data, err := os.ReadFile(f.segments()[0])
	must(f.T, err)
	return f.segments()[0], data
}

// rewrite replaces a segment by an abandoned one.
func (f *tracking) rewrite(path string, data []byte) {
	must(f.T, os.WriteFile(path, data, 0o600))
	must(f.T, os.Chtimes(path, time.Unix(1, 0), time.Unix(1, 0)))
}

func abandon(client *billing.Client) error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return client.Shutdown(ctx)
}

func expectError(t *testing.T, err, kind error) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("%v, and not: %v", err, kind)
	}
}

func withEachBox(t *testing.T, test func(f *tracking, options ...billing.Option)) {
	t.Run("memory", func(t *testing.T) { test(newTracking(t)) })
	t.Run("outbox", func(t *testing.T) {
		f := newTracking(t)
		test(f, billing.WithOutbox(f.folder))
		if len(f.segments()) > 0 {
			t.Fatal(f.segments())
		}
	})
}

func TestTrackedEventsCountOnceThroughAnOutage(t *testing.T) {
	withEachBox(t, func(f *tracking, options ...billing.Option) {
		f.isAway.Store(true)
		client := f.client(options...)
		var callers sync.WaitGroup
		for range 4 {
			callers.Add(1)
			go func() {
				defer callers.Done()
				for range 1_500 {
					if err := client.Track(f.event(3)); err != nil {
						f.Error(err)
					}
				}
			}()
		}
		callers.Wait()
		short, cancel := context.WithTimeout(f.ctx, 20*time.Millisecond)
		defer cancel()
		expectError(f.T, client.Flush(short), context.DeadlineExceeded)
		f.lostAnswers.Store(1)
		f.isAway.Store(false)
		must(f.T, client.Shutdown(f.ctx))
		f.expectTotal(18_000)
		expectError(f.T, client.Track(f.event(1)), billing.ErrClosed)
	})
}

func TestRefusedTrackedEventsCostNoOthers(t *testing.T) {
	withEachBox(t, func(f *tracking, options ...billing.Option) {
		var refused []string
		client := f.client(append(options, billing.WithOnRefused(func(one billing.Refusal) {
			refused = append(refused, fmt.Sprint(one.Code, " ", one.Event.AccountID, " ", one.Event.ID))
		}))...)
		for _, one := range []billing.Event{f.event(1), {AccountID: 7, MetricCode: "misspelt", ID: "wrong"}, f.event(2)} {
			must(f.T, client.Track(one))
		}
		expectError(f.T, client.Track(billing.Event{Account: "a"}), billing.ErrInvalid)
		expectError(f.T, client.Flush(f.ctx), billing.ErrRefused)
		must(f.T, client.Close())
		f.expectTotal(3)
		var kept []byte
		if paths, _ := filepath.Glob(filepath.Join(f.folder, "refused-*")); len(paths) > 0 {
			kept, _ = os.ReadFile(paths[0])
		}
		if !slices.Equal(refused, []string{"unknown_metric 7 wrong"}) || strings.Count(string(kept), `"wrong"`) != len(options) {
			f.Fatal(refused, string(kept))
		}
	})
}

func TestTrackedEventsInMemoryAreHandedBack(t *testing.T) {
	f := newTracking(t)
	f.lostAnswers.Store(1_000)
	client := f.client()
	must(t, client.Track(f.event(5)))
	for f.lostAnswers.Load() == 1_000 && f.ctx.Err() == nil {
		time.Sleep(time.Millisecond)
	}
	var unsent *billing.UnsentError
	if err := abandon(client); !errors.As(err, &unsent) {
		t.Fatal(err)
	}
	if result, err := f.admin.Ingest(f.ctx, unsent.Events); err != nil || result.NDuplicates != 1 {
		t.Fatal(result, err)
	}
	f.expectTotal(5)
}

func TestTrackedEventsOutlastAWrongKey(t *testing.T) {
	f := newTracking(t)
	failures := make(chan error, 10)
	client := f.client(billing.WithOutbox(f.folder), billing.WithKey("revoked"), billing.WithOnError(func(err error) { failures <- err }))
	must(t, client.Track(f.event(5)))
	expectError(t, <-failures, billing.ErrNotAllowed)
	expectError(t, abandon(client), billing.ErrNotAllowed)
	must(t, f.client(billing.WithOutbox(f.folder)).Close())
	f.expectTotal(5)
}

// The context of a request ends when its reader hangs up.
func TestASettlementWithAnEndedContextIsStored(t *testing.T) {
	f := newTracking(t)
	client := f.client()
	createFeature(t, f.ctx, `{"code": "go_settled"}`)
	job := billing.Reservation{Account: "a", Feature: "go_settled", ID: "job"}
	ended, cancel := context.WithCancel(f.ctx)
	cancel()
	expectError(t, client.Settle(ended, job, map[string]string{f.metric: "6"}), billing.ErrUnavailable)
	must(t, client.Close())
	f.expectTotal(6)
}

func TestAFullOutboxRefusesTheCall(t *testing.T) {
	f := newTracking(t)
	f.isAway.Store(true)
	options := []billing.Option{billing.WithOutbox(f.folder), billing.WithOutboxBytes(64 << 10)}
	client, count := f.client(options...), int64(0)
	err := client.Track(f.event(1))
	for ; err == nil && count < 1_000; err = client.Track(f.event(1)) {
		count++
	}
	expectError(t, err, billing.ErrOutboxFull)
	if count < 300 {
		t.Fatal(count)
	}
	f.isAway.Store(false)
	must(t, client.Flush(f.ctx))
	must(t, client.Track(f.event(1)))
	must(t, client.Close())
	f.expectTotal(count + 1)
	for _, wrong := range [][]billing.Option{options[1:], {billing.WithOutbox("")}, {options[0], billing.WithOutboxBytes(5)}} {
		_, err := billing.New([]string{f.proxy}, wrong...)
		expectError(t, err, billing.ErrInvalid)
	}
}

func TestTheOutboxOfAKilledProcessIsTakenOver(t *testing.T) {
	if folder := os.Getenv("KILLED_OUTBOX"); folder != "" {
		client, err := billing.New([]string{os.Getenv("TALLYMARK_ADDRESS")}, billing.WithKey(os.Getenv("TALLYMARK_KEY")), billing.WithOutbox(folder))
		must(t, err)
		must(t, client.Track(billing.Event{MetricCode: "misspelt"}))
		expectError(t, client.Flush(context.Background()), billing.ErrRefused)
		for range 500 {
			must(t, client.Track(billing.Event{Account: "a", MetricCode: os.Getenv("KILLED_METRIC"), Value: 1}))
		}
		self, _ := os.FindProcess(os.Getpid())
		must(t, self.Kill())
		select {}
	}
	f := newTracking(t)
	survivor := f.client(billing.WithOutbox(f.folder))
	killed := exec.Command(os.Args[0], "-test.run", t.Name())
	killed.Env = append(os.Environ(), "KILLED_OUTBOX="+f.folder, "KILLED_METRIC="+f.metric)
	if output, _ := killed.CombinedOutput(); killed.ProcessState.ExitCode() != -1 {
		t.Fatal(string(output))
	}
	for len(f.segments()) > 0 && f.ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	f.expectTotal(500)
	must(t, survivor.Close()) // it has not sent the refused event again
}

func TestAnOutboxThatIsTakenFromALivingClientLosesNothing(t *testing.T) {
	f := newTracking(t)
	failures := make(chan error, 10)
	paused := f.client(billing.WithOutbox(f.folder), billing.WithKey("revoked"), billing.WithOnError(func(err error) { failures <- err }))
	other := f.client(billing.WithOutbox(f.folder))
	must(t, paused.Track(f.event(1)))
	<-failures
	must(t, other.Flush(f.ctx))
	f.expectTotal(0)
	for len(f.segments()) > 0 && f.ctx.Err() == nil { // its owner may touch the file in between
		for _, path := range f.segments() {
			os.Chtimes(path, time.Unix(1, 0), time.Unix(1, 0))
		}
		must(t, other.Flush(f.ctx))
	}
	f.expectTotal(1)
	must(t, paused.Track(f.event(10)))
	expectError(t, abandon(paused), billing.ErrNotAllowed)
	must(t, other.Close())
	f.expectTotal(11)
}

func TestATornTailOfAnOutboxIsReported(t *testing.T) {
	f := newTracking(t)
	path, data := f.leave(1, 2)
	first := 12 + (len(data)-12)/2
	for _, size := range []int{0, 5, 12, 20, first + 1, first + 8, first + 13, len(data) - 1} {
		f.rewrite(path, data[:size])
		if err := f.client(billing.WithOutbox(f.folder)).Close(); size == 0 || size == 12 {
			must(t, err)
		} else {
			expectError(t, err, billing.ErrOutboxDamaged)
		}
		f.expectTotal(int64(size / first))
		if len(f.segments()) > 0 {
			t.Fatal(size, f.segments())
		}
	}
}

func TestDamageOfAnOutboxIsReported(t *testing.T) {
	for _, damage := range []struct{ record, offset, total int }{{1, 2, 5}, {1, 40, 5}, {2, 1, 3}} {
		f := newTracking(t)
		path, data := f.leave(1, 2, 4)
		data[12+damage.record*(len(data)-12)/3+damage.offset] ^= 1
		data[5] ^= 1 // and the header
		f.rewrite(path, data)
		var reported error
		client := f.client(billing.WithOutbox(f.folder), billing.WithOnError(func(err error) { reported = err }))
		expectError(t, client.Close(), billing.ErrOutboxDamaged)
		expectError(t, reported, billing.ErrOutboxDamaged)
		f.expectTotal(int64(damage.total))
	}
}

// The server of the tests remembers ids for an hour.
func TestAnOutboxKeepsToTheWindowOfItsServer(t *testing.T) {
	for minutes, total := range map[int]int64{50: 1, 52: 0} {
		f := newTracking(t)
		path, data := f.leave(1)
		binary.LittleEndian.PutUint32(data[20:], uint32(time.Now().Add(-time.Duration(minutes)*time.Minute).Unix()))
		binary.LittleEndian.PutUint32(data[16:], crc32.ChecksumIEEE(data[20:]))
		f.rewrite(path, data)
		var refusal billing.Refusal
		err := f.client(billing.WithOutbox(f.folder), billing.WithOnRefused(func(one billing.Refusal) { refusal = one })).Close()
		isRefused := errors.Is(err, billing.ErrRefused) && refusal.Code == "too_old" && strings.Contains(refusal.Detail, "3600 seconds")
		if f.expectTotal(total); isRefused != (total == 0) {
			t.Fatal(minutes, err, refusal)
		}
	}
}
