package lockstep;

import static org.junit.jupiter.api.Assertions.assertEquals;

import org.junit.jupiter.api.Test;

class ValidityTest {
    @Test
    void confirmationAfterASuspendShortensTheDeadline() {
        Validity confirmed = Validity.endingNow().plusMillis(60_000);
        Validity inAnHour = Validity.endingNow().plusMillis(3_600_000);
        Validity suspended = new Validity(inAnHour.deadline(), 0);
        assertEquals(confirmed.deadline(), suspended.extendedBy(confirmed).deadline());
        assertEquals(inAnHour.deadline(), inAnHour.extendedBy(confirmed).deadline());
    }
}
