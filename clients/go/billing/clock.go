package billing

import (
	"context"
	"net/http"
	"time"
)

// ownTime formats a reading of the machine's clock. The offset -00:00 lets a server with a test clock replace it.
func ownTime(at time.Time) string { return at.UTC().Format("2006-01-02T15:04:05.999999999") + "-00:00" }

// followClock takes the time of a test clock from a response.
func (c *Client) followClock(response *http.Response) {
	text := response.Header.Get("Tallymark-Test-Clock")
	if text == "" {
		return
	}
	if at, err := time.Parse(time.RFC3339Nano, text); err == nil {
		c.testTime.Store(&at)
	}
}

// now returns the machine's time, or that of the server's test clock, which may have moved since the last response.
func (c *Client) now(ctx context.Context) (time.Time, error) {
	if c.testTime.Load() == nil {
		return time.Now(), nil
	}
	_, err := c.call(ctx, http.MethodOptions, "/", nil, nil, nil)
	return *c.testTime.Load(), err
}
